//! The leader's soft state about sessions: leases, lock queues, the liveness of lock holders, what clients have
//! cached, and recalls of delegations.
//!
//! Leases run on the leader's monotonic clock, and an expiry takes effect through a command.

mod client_liveness;
mod evicted_locks;
mod invalidation;
mod leases;
mod lock_queues;
mod recalls;

pub use crate::deprecated::session::*;
pub use client_liveness::ClientLiveness;
pub(crate) use evicted_locks::EvictedLocks;
pub(crate) use invalidation::{Budget, CACHE_DROPPED_AFTER};
pub use invalidation::{InvalidationStreamId, InvalidationTable, InvalidationsAcked};
pub use leases::Leases;
pub use lock_queues::{LockQueueId, LockQueues, LockRequest};
pub(crate) use recalls::Recalls;
