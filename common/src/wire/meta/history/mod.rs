//! Messages about snapshots, their schedules, mirrors and deleted entries.

pub mod backups;
#[doc(hidden)]
pub mod cursor;
pub mod mirror;
pub(super) mod removed;
pub(super) mod schedule;
pub mod snapshot;
