//! Writes large chunks to files, and small ones to segments.

pub(super) mod bulk;
pub(super) mod chunk_file;
pub(super) mod open_chunks;
pub(super) mod replica;
pub(super) mod segment;
pub(super) mod small_writes;
pub(super) mod writer;
