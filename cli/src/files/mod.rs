//! Code shared by the file commands: destination lookup, tree traversal and transfer reporting.

pub mod excerpt;
pub mod glob;
pub mod owners;
pub mod target;
pub mod transfer;
pub mod walk;
