//! Reads and lists chunks.

pub(super) mod listing;
pub(super) mod reading;
pub(super) mod small_reads;
