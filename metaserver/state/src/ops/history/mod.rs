//! The operations on snapshots, their schedules and deleted entries.

#[doc(hidden)]
pub mod backups;
pub mod purge_removed;
pub mod schedules;
pub mod snapshot;
pub mod undelete;
