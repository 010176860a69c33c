//! Finds the data that a commit is about to replace, so that the leader can bound each file's dead space.

use super::edit::OVERWRITTEN_MAX;
use crate::engine::extent_scan::{span_of, stored};
use crate::engine::txn::load;
use crate::format::keys;
use crate::format::records::{ExtentSource, InodeRecord};
use crate::format::span::Span;
use quarry_common::Result;
use quarry_common::ids::{ChunkId, InodeId, PoolId};
use quarry_common::limits::EXTENTS_PER_COMMAND_MAX;
use quarry_common::wire::meta::{NewExtent, Op};
use quarry_metaserver_store::{Family, KvRead};
use std::ops::ControlFlow;

/// The data of one file that an operation replaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overwritten {
    /// The file.
    pub inode: InodeId,
    /// The bytes in all its extents.
    pub live: u64,
    /// The bytes that are replaced.
    pub len: u64,
    /// The chunks that hold them, possibly with repetitions.
    pub chunks: Vec<(PoolId, ChunkId)>,
}

impl Overwritten {
    /// Returns what `op` would replace. The work is bounded, because `op` has not been validated yet.
    pub fn by(state: &dyn KvRead, op: &Op) -> Result<Vec<Overwritten>> {
        let ops = match op {
            Op::List { ops, .. } => &ops[..],
            op => std::slice::from_ref(op),
        };
        let mut all = Vec::new();
        let mut reads_left = OVERWRITTEN_MAX;
        for op in ops.iter().take(EXTENTS_PER_COMMAND_MAX) {
            if let Op::CommitExtents { inode, extents, .. } = op {
                all.extend(in_file(state, *inode, extents, &mut reads_left)?);
            }
        }
        Ok(all)
    }
}

fn in_file(
    state: &dyn KvRead,
    inode: InodeId,
    extents: &[NewExtent],
    reads_left: &mut usize,
) -> Result<Option<Overwritten>> {
    let Some(file) = load::<InodeRecord>(state, Family::Inodes, &keys::inode(inode))? else {
        return Ok(None);
    };
    let mut len = 0;
    let mut chunks = Vec::new();
    let spans = extents
        .iter()
        .filter_map(|new| Span::new(new.offset.0, new.len));
    for span in spans.filter(|span| span.start < file.size) {
        if *reads_left == 0 {
            break;
        }
        *reads_left -= 1;
        stored(state, inode, span, |offset, old| {
            if let ExtentSource::Chunk { pool, chunk, .. } = old.source {
                len += span_of(offset, &old).common(span).map_or(0, Span::len);
                chunks.push((pool, chunk));
            }
            *reads_left = reads_left.saturating_sub(1);
            match *reads_left {
                0 => ControlFlow::Break(()),
                _ => ControlFlow::Continue(()),
            }
        })?;
    }
    Ok((len > 0).then_some(Overwritten {
        inode,
        live: file.stored,
        len,
        chunks,
    }))
}
