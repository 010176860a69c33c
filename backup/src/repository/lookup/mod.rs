//! Finds the packs and blobs that a repository already holds.

pub(crate) mod base;
mod compaction;
pub(super) mod index;
pub(crate) mod inventory;
