//! Extents map the bytes of a file to chunks. They are keyed by (inode, offset) and never cross a multiple of 64 MiB,
//! so one short scan finds the extent at an offset.
//!
//! The extents of a file never overlap. Each references its chunk, and an [`Edit`] keeps the counts in `chunks`, the
//! file's `stored` and its extent count exact. After a truncation, extents may await removal ([`Trim`]). They read as
//! zeros, and are counted until they are removed.

mod chunk_use;
mod edit;
mod fragments;
mod list;
#[cfg(test)]
mod model;
pub mod span;
mod trim;

pub use crate::deprecated::state_extents::*;
pub use edit::{Edit, OVERWRITTEN_MAX};
pub(crate) use fragments::QUIET;
pub use fragments::{Found, Job, LISTED_EVERY, find};
pub use list::{ScanBudget, TooMany, sole, unchanged_since, visible};
pub use trim::{PURGED_AT_ONCE, TRIMS_MAX};

use super::records::{ExtentRecord, ExtentSource, InodeRecord, Trim};
use quarry_common::ids::{ChunkOffset, Version};
use span::Span;

/// Whether an extent was cut off by a truncation and only waits to be removed.
fn is_dead(trims: &[Trim], offset: u64, modified_at: Version) -> bool {
    dead_since(trims, offset, modified_at).is_some()
}

/// When an extent was cut off by a truncation, if it was.
fn dead_since(trims: &[Trim], offset: u64, modified_at: Version) -> Option<Version> {
    let cut = trims
        .iter()
        .filter(|trim| offset >= trim.from.0 && modified_at <= trim.at);
    cut.map(|trim| trim.at).min()
}

/// The bytes of a file that an extent covers.
fn span_of(offset: u64, extent: &ExtentRecord) -> Span {
    Span {
        start: offset,
        end: offset.saturating_add(extent.len),
    }
}

/// The part of an extent at `offset` that covers `piece`, which lies within it.
fn cut(offset: u64, extent: &ExtentRecord, piece: Span) -> ExtentRecord {
    let skipped = piece.start - offset;
    let source = match &extent.source {
        ExtentSource::Chunk {
            pool,
            chunk,
            offset,
        } => {
            // Fits: an extent ends within its chunk.
            let offset = ChunkOffset(offset.0.saturating_add(skipped as u32));
            ExtentSource::Chunk {
                pool: *pool,
                chunk: *chunk,
                offset,
            }
        }
        ExtentSource::Inline(bytes) => {
            let end = (skipped + piece.len()).min(bytes.len() as u64) as usize;
            ExtentSource::Inline(bytes[(skipped as usize).min(end)..end].to_vec())
        }
    };
    ExtentRecord {
        len: piece.len(),
        source,
        modified_at: extent.modified_at,
    }
}

/// Whether a file has extents that wait to be removed.
pub fn has_trims(file: &InodeRecord) -> bool {
    !file.trims.is_empty()
}
