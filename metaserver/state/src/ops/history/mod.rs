//! The operations on snapshots, their schedules and deleted entries.

pub mod purge_removed;
pub mod schedules;
pub mod snapshot;
pub mod undelete;
