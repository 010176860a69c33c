//! Deletes chunks and reclaims their space, or brings them back.

pub(super) mod ballast;
pub(super) mod compaction;
pub(super) mod delete;
pub(super) mod hold;
pub(super) mod salvage;
pub(super) mod trash;
