//! Checks shared by the operations on file contents: whether a file may be read or written, and which byte ranges are
//! valid.

use crate::contents::extents::Edit;
use crate::contents::receipts;
use crate::engine::history::{self, AtSnapshot};
use crate::engine::txn::{Actor, Txn, load, stale};
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{ExtentSource, InodeRecord};
use crate::format::refusal::{ExtentFault, Refusal, Subject};
use crate::format::span::Span;
use crate::namespace::xattr_store::{self, CAPABILITIES};
use crate::namespace::{access, acls, depth};
use crate::namespace::{confinement, subtrees};
use crate::ops::set_attr::drop_privileges;
use crate::sessions::session;
use quarry_common::ids::{ChunkOffset, InodeId, Version};
use quarry_common::limits::{
    EXTENTS_PER_COMMAND_MAX, FILE_LEN_MAX, INLINE_LEN_MAX, STAGED_LEN_MAX,
};
use quarry_common::token::{OpenFileToken, Receipt};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{FileKind, NewExtent, Source, View};
use quarry_common::{Error, Result};
use quarry_metaserver_store::Family;

/// Loads a file that the caller may read. Fails with `Stale`, `IsDirectory`, `Invalid` or `AccessDenied`.
pub fn readable(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    view: View,
    inode: InodeId,
) -> OpResult<InodeRecord> {
    if let View::Snapshot { dir, at } = view {
        return readable_then(txn, actor, (dir, at), inode);
    }
    let record = file(txn, actor, inode)?;
    if !actor.caller.has_open(inode, OpenFileToken::READ) {
        acls::check(txn, actor, inode, &record, AccessMask::READ)?;
    }
    Ok(record)
}

/// Like [`readable`], in a snapshot.
fn readable_then(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    (dir, at): (InodeId, Version),
    inode: InodeId,
) -> OpResult<InodeRecord> {
    let key = keys::snapshot(dir, at);
    let mut seen = 0;
    let is_there = txn.get_bytes(Family::Snapshots, &key)?.is_some()
        && history::is_held(txn.state(), (dir, at), inode, &mut seen).map_err(OpError::Broken)?;
    txn.see_names(seen);
    let state = txn.state();
    let then = AtSnapshot::new(state, at);
    let record = load::<InodeRecord>(&then, Family::Inodes, &keys::inode(inode));
    let record = record.map_err(OpError::Broken)?.filter(|_| is_there);
    let record = record.ok_or(Refusal::NotInSnapshot { inode })?;
    check_file(inode, &record).map_err(OpError::Refused)?;
    let acl = acls::access(&then, inode, &record).map_err(OpError::Broken)?;
    // A machine's directory may be a part of the snapshot.
    let viewer = if txn.level() >= FeatureLevel::V6 {
        subtrees::throughout_snapshot(state, actor.caller, dir)
    } else {
        subtrees::in_snapshot(state, actor.caller, dir)
    };
    let viewer = viewer.map_err(OpError::Broken)?;
    confinement::check(&then, &viewer, inode)?;
    let caller = if viewer.is_confined() {
        subtrees::caller_at(&then, &viewer, inode)
    } else {
        subtrees::caller_at(state, actor.caller, dir)
    };
    let caller = caller.map_err(OpError::Broken)?;
    access::check(&caller, &record, acl.as_ref(), AccessMask::READ).map_err(OpError::Refused)?;
    Ok(record)
}

/// Loads a file that the caller may write. Fails like [`readable`], or with `NameTooLong`.
///
/// The mode does not restrict a caller that has the file open, or its owner, who could change the mode (as on NFS).
pub fn writable(txn: &mut Txn<'_>, actor: &Actor<'_>, inode: InodeId) -> OpResult<InodeRecord> {
    let mut record = file(txn, actor, inode)?;
    if !access::owns(actor.caller, &record) && !actor.caller.has_open(inode, OpenFileToken::WRITE) {
        acls::check(txn, actor, inode, &record, AccessMask::WRITE)?;
    }
    if record.links > 0 {
        depth::check(txn, record.parent, 0)?;
    }
    if !subtrees::has_all_rights(txn, actor.caller, inode)? {
        drop_privileges(actor, &mut record);
    }
    // Any write, even by root, drops the file capabilities, which were granted to the old contents.
    xattr_store::forget(txn, inode, &mut record, CAPABILITIES)?;
    Ok(record)
}

/// Loads a regular file. An unnamed one is visible only to its session.
fn file(txn: &Txn<'_>, actor: &Actor<'_>, inode: InodeId) -> OpResult<InodeRecord> {
    let record = txn.inode(inode)?;
    check_file(inode, &record).map_err(OpError::Refused)?;
    let never_named = record.links == 0 && record.orphaned_at.is_none();
    if never_named && !session::holds(txn, actor.session, inode)? {
        return Err(OpError::Refused(stale(inode)));
    }
    Ok(record)
}

/// Fails with `IsDirectory` or `Invalid` unless the inode is a regular file.
pub fn check_file(inode: InodeId, record: &InodeRecord) -> Result<()> {
    match record.kind {
        FileKind::File => Ok(()),
        FileKind::Directory => {
            let dir = Subject::of(record);
            Err(Refusal::ContentsOfDirectory { dir, inode }.into())
        }
        _ => {
            let file = Subject::of(record);
            Err(Refusal::ContentsOfSpecialFile { file, inode }.into())
        }
    }
}

/// A validated range to write, and its source. A range without a source is a hole.
pub struct Piece {
    /// The range in the file.
    pub span: Span,
    /// The range's new contents.
    pub source: Option<ExtentSource>,
    /// Whether the file is extended to cover it.
    pub extends: bool,
}

impl Piece {
    /// Whether it extends a file beyond `size`.
    pub fn goes_beyond(&self, size: u64) -> bool {
        self.extends && self.span.end > size
    }
}

/// Refuses a session that is not open. In a transaction across shards, only the session's own shard can tell.
pub(in crate::ops) fn check_session(txn: &Txn<'_>, actor: &Actor<'_>) -> OpResult<()> {
    if actor.session.shard() == txn.shard() {
        session::check_open(txn, actor.session)?;
    }
    Ok(())
}

/// Validates the extents and receipts of one operation, commits its chunks, and returns the extents, offset by `base`
/// and sorted. With `split`, those that cross a multiple of 64 MiB are split instead of refused.
///
/// # Errors
/// `TooBig` for too many, `FileTooBig` beyond the longest file, `Invalid` for extents that are empty, overlap or do not
/// lie within their chunk, and those of [`receipts::accept`].
pub fn accept(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    base: u64,
    extents: &[NewExtent],
    receipts: &[Receipt],
    split: bool,
) -> OpResult<Vec<Piece>> {
    let inline_max = if txn.level() >= FeatureLevel::V3 { STAGED_LEN_MAX } else { INLINE_LEN_MAX };
    accept_up_to(txn, actor, base, extents, receipts, split, inline_max)
}

/// Like [`accept`], with a limit on the length of inline extents.
pub(super) fn accept_up_to(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    base: u64,
    extents: &[NewExtent],
    receipts: &[Receipt],
    split: bool,
    inline_max: usize,
) -> OpResult<Vec<Piece>> {
    check_session(txn, actor)?;
    if extents.len() > EXTENTS_PER_COMMAND_MAX || receipts.len() > EXTENTS_PER_COMMAND_MAX {
        let count = extents.len().max(receipts.len());
        return Err(Refusal::TooManyExtents { count }.into());
    }
    let mut pieces = Vec::with_capacity(extents.len());
    let mut used = vec![false; receipts.len()];
    for extent in extents {
        let span = place(base, extent).map_err(OpError::Refused)?;
        if !split && !matches!(extent.source, Source::Hole | Source::Punch) && span.crosses_window()
        {
            return Err(OpError::Refused(refuse(extent, ExtentFault::CrossesWindow)));
        }
        let source = source(extent, receipts, inline_max).map_err(OpError::Refused)?;
        if let Source::Chunk { receipt, .. } = extent.source {
            used[receipt as usize] = true;
        }
        let extends = !matches!(extent.source, Source::Punch);
        pieces.push((span, source, extends));
    }
    pieces.sort_by_key(|(span, ..)| span.start);
    if let Some(pair) = pieces
        .windows(2)
        .find(|pair| pair[0].0.end > pair[1].0.start)
    {
        let offset = pair[1].0.start;
        return Err(Refusal::ExtentsOverlap { offset }.into());
    }
    for (receipt, used) in receipts.iter().zip(used) {
        // An unreferenced chunk needs no record.
        if used {
            receipts::accept(txn, actor, receipt)?;
        }
    }
    Ok(pieces
        .into_iter()
        .flat_map(|(span, source, extends)| {
            if extends {
                windows(span, source)
            } else {
                vec![Piece {
                    span,
                    source,
                    extends,
                }]
            }
        })
        .collect())
}

fn refuse(extent: &NewExtent, fault: ExtentFault) -> Error {
    let (offset, len) = (extent.offset, extent.len);
    Refusal::InvalidExtent { offset, len, fault }.into()
}

fn place(base: u64, extent: &NewExtent) -> Result<Span> {
    if extent.len == 0 {
        return Err(refuse(extent, ExtentFault::Empty));
    }
    let start = base.checked_add(extent.offset.0);
    let span = start.and_then(|start| Span::new(start, extent.len));
    span.filter(|span| span.end <= FILE_LEN_MAX)
        .ok_or_else(too_long)
}

/// The error for exceeding the maximum file length.
pub fn too_long() -> Error {
    Refusal::FileTooLong.into()
}

fn source(
    extent: &NewExtent,
    receipts: &[Receipt],
    inline_max: usize,
) -> Result<Option<ExtentSource>> {
    match &extent.source {
        Source::Hole | Source::Punch => Ok(None),
        Source::Inline(bytes) => {
            if bytes.len() as u64 != extent.len || bytes.len() > inline_max {
                return Err(refuse(extent, ExtentFault::InlineLen(bytes.len())));
            }
            Ok(Some(ExtentSource::Inline(bytes.clone())))
        }
        Source::Chunk {
            receipt,
            chunk_offset,
        } => {
            let receipt = receipts
                .get(*receipt as usize)
                .ok_or_else(|| refuse(extent, ExtentFault::ReceiptMissing))?;
            let end = u64::from(*chunk_offset).checked_add(extent.len);
            if end.is_none_or(|end| end > u64::from(receipt.len)) {
                return Err(refuse(extent, ExtentFault::BeyondReceipt(receipt.len)));
            }
            Ok(Some(ExtentSource::Chunk {
                pool: receipt.pool,
                chunk: receipt.chunk,
                offset: ChunkOffset(*chunk_offset),
            }))
        }
    }
}

/// Splits a range at multiples of 64 MiB, unless it is a hole.
pub fn windows(span: Span, source: Option<ExtentSource>) -> Vec<Piece> {
    let Some(source) = source else {
        return vec![Piece {
            span,
            source: None,
            extends: true,
        }];
    };
    let part = |window: Span| Piece {
        span: window,
        source: Some(source.slice(window.start - span.start, window.len())),
        extends: true,
    };
    span.windows().map(part).collect()
}

/// Writes the pieces, in their order.
pub fn write(edit: &mut Edit<'_, '_>, pieces: Vec<Piece>) -> OpResult<()> {
    for piece in pieces {
        let Piece {
            mut span,
            source,
            extends,
        } = piece;
        if !extends {
            span.end = span.end.min(edit.file().size);
            if span.start >= span.end {
                continue;
            }
        }
        match source {
            Some(source) => edit.write(span, source)?,
            None => edit.clear(span)?,
        }
        edit.extend(span.end)?;
    }
    Ok(())
}
