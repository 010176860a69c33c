//! The contents of files: extents, and the chunks that they refer to, from their commit to their deletion.

pub mod chunks;
pub mod conversion;
pub mod extents;
pub mod gc;
pub mod group_listing;
pub mod history_release;
pub mod merge;
pub mod policies;
pub mod receipts;
#[doc(hidden)]
pub mod rewrites;
