//! Makes a range of one file share the chunks of another (reflink, or a copy of a whole file).

use super::contents::{self, Piece};
use crate::contents::extents::Edit;
use crate::engine::audit::{Target, Value};
use crate::engine::extent_scan::{sole, span_of};
use crate::engine::sharding::crossing;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::InodeRecord;
use crate::format::refusal::Refusal;
use crate::format::span::Span;
use quarry_common::ids::InodeId;
use quarry_common::limits::{EXTENTS_PER_COMMAND_MAX, FILE_LEN_MAX};
use quarry_common::wire::meta::files::SharedContents;
use quarry_common::wire::meta::{CloneRange, OpReply, View};

/// Clones a range. Holes in the source become holes in the target.
pub fn clone(txn: &mut Txn<'_>, actor: &Actor<'_>, range: &CloneRange) -> OpResult<OpReply> {
    crossing::check_may_share(txn, range.from, range.to)?;
    let source = contents::readable(txn, actor, range.view, range.from)?;
    let mut target = contents::writable(txn, actor, range.to)?;
    let len = range
        .len
        .min(source.size.saturating_sub(range.from_offset.0));
    let from = Span {
        start: range.from_offset.0,
        end: range.from_offset.0.saturating_add(len),
    };
    let to = Span::new(range.to_offset.0, len)
        .filter(|to| to.end <= FILE_LEN_MAX)
        .ok_or_else(contents::too_long)
        .map_err(OpError::Refused)?;
    if range.view == View::Live && range.from == range.to && from.common(to).is_some() {
        return Err(Refusal::CloneOverlaps.into());
    }
    if len == 0 {
        // `writable` may have cleared its privileges.
        txn.put_inode(range.to, &mut target)?;
        return Ok(OpReply::Attr(txn.attr(range.to, &target)?));
    }
    let pieces = pieces(txn, (range.view, range.from), &source, from, to)?;
    let mut edit = Edit::new(txn, range.to, &mut target);
    edit.clear(to)?;
    contents::write(&mut edit, pieces)?;
    edit.extend(to.end)?;
    edit.touch();
    edit.finish()?;
    txn.put_inode(range.to, &mut target)?;
    let fields = [
        ("size", Value::Number(target.size)),
        ("source", Value::Inode(range.from)),
    ];
    txn.audit("clone", Target::Inode(range.to, &target), &fields);
    Ok(OpReply::Attr(txn.attr(range.to, &target)?))
}

/// Makes a new file share all chunks of another one. The caller writes `record`.
pub fn fill(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    record: &mut InodeRecord,
    from: &SharedContents,
) -> OpResult<()> {
    crossing::check_may_share(txn, from.inode, inode)?;
    let source = contents::readable(txn, actor, from.view, from.inode)?;
    if source.data_version != from.data_version {
        return Err(Refusal::ContentsChanged { inode: from.inode }.into());
    }
    let all = Span {
        start: 0,
        end: source.size,
    };
    let extent = match from.view {
        View::Live => sole(txn.state(), from.inode, &source).map_err(OpError::Broken)?,
        View::Snapshot { .. } => None,
    };
    let pieces = match extent {
        Some(extent) => contents::windows(all, Some(extent.source)),
        None => pieces(txn, (from.view, from.inode), &source, all, all)?,
    };
    let mut edit = Edit::new(txn, inode, record);
    contents::write(&mut edit, pieces)?;
    edit.extend(source.size)?;
    edit.finish()
}

/// Maps the extents in `from` to pieces of `to`. Fails with `TooBig` if one command cannot scan or write so many.
fn pieces(
    txn: &mut Txn<'_>,
    (view, inode): (View, InodeId),
    file: &InodeRecord,
    from: Span,
    to: Span,
) -> OpResult<Vec<Piece>> {
    let (found, more) = txn.visible(view, inode, file, from, EXTENTS_PER_COMMAND_MAX)?;
    let mut pieces = Vec::with_capacity(found.len());
    for (offset, extent) in found {
        let Some(common) = span_of(offset, &extent).common(from) else {
            continue;
        };
        let source = extent.source.slice(common.start - offset, common.len());
        let start = to.start + (common.start - from.start);
        pieces.extend(contents::windows(
            Span {
                start,
                end: start + common.len(),
            },
            Some(source),
        ));
    }
    if more || pieces.len() > EXTENTS_PER_COMMAND_MAX {
        return Err(Refusal::ClonesTooMany.into());
    }
    Ok(pieces)
}
