//! Code shared by the file commands: destination lookup, tree traversal and transfer reporting.

pub mod attributes;
pub mod batches;
pub mod canonical;
pub mod excerpt;
pub mod glob;
pub mod owners;
pub mod placement;
pub mod target;
pub mod transfer;
pub mod unfinished;
pub mod verbose;
pub mod walk;
