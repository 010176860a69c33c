//! The background tasks of every shard. `admission` and `clock` run on all replicas, and the others only on the leader.

pub(super) mod admission;
pub(super) mod backups;
mod claims;
pub(super) mod clock;
pub(super) mod conversion;
mod cursors;
pub(super) mod gc;
pub(super) mod maintenance;
pub(super) mod merging;
mod own_session;
mod reclaim;
mod retention;
pub(super) mod schedules;
