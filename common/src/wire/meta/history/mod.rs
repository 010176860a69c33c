//! Messages about snapshots, their schedules and deleted entries.

pub(super) mod removed;
pub(super) mod schedule;
pub mod snapshot;
