//! Commands that keep and restore earlier states of files.

pub mod backup;
pub mod mirror;
pub mod schedule;
pub mod snapshot;
pub mod undelete;
