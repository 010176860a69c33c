//! The operations that write the contents of files.

pub mod append;
pub mod clone;
pub mod commit_extents;
pub mod contents;
pub mod create_unnamed;
pub mod grant_range;
pub(crate) mod overwrite;
pub mod publish;
pub mod release_unnamed;
