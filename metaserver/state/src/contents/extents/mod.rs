//! Extents map the bytes of a file to chunks. They are keyed by (inode, offset) and never cross a multiple of 64 MiB,
//! so one short scan finds the extent at an offset.
//!
//! The extents of a file never overlap. Each references its chunk, and an [`Edit`] keeps the counts in `chunks`, the
//! file's `stored` and its extent count exact. After a truncation, extents may await removal
//! ([`Trim`](crate::format::records::Trim)). They read as zeros, and are counted until they are removed.

mod chunk_use;
mod edit;
mod fragments;
#[cfg(test)]
mod model;
mod overwritten;
#[doc(hidden)]
pub mod staged;
mod trim;

pub use edit::{Edit, OVERWRITTEN_MAX};
pub use fragments::QUIET;
pub use fragments::{Found, Job, LISTED_EVERY, find};
#[doc(hidden)]
pub use fragments::{Plan, Urgency, plan};
pub(crate) use fragments::{last_version, needs_merging};
#[doc(hidden)]
pub use overwritten::Overwritten;
pub use trim::{PURGED_AT_ONCE, TRIMS_MAX};

use crate::format::records::{ExtentRecord, InodeRecord};
use crate::format::span::Span;

/// The part of an extent at `offset` that covers `piece`, which lies within it.
fn cut(offset: u64, extent: &ExtentRecord, piece: Span) -> ExtentRecord {
    ExtentRecord {
        len: piece.len(),
        source: extent.source.slice(piece.start - offset, piece.len()),
        modified_at: extent.modified_at,
    }
}

/// Whether a file has extents that wait to be removed.
pub fn has_trims(file: &InodeRecord) -> bool {
    !file.trims.is_empty()
}
