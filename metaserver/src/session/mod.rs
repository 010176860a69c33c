//! Sessions as the leader sees them: leases on its own monotonic clock, whose end is a command; who waits for locks, and whether
//! those who have some are still there; and what clients have cached.

mod client_liveness;
mod invalidation;
mod leases;
mod lock_queues;

pub use crate::deprecated::session::*;
pub use client_liveness::ClientLiveness;
pub use invalidation::{InvalidationStreamId, InvalidationTable, InvalidationsAcked};
pub use leases::Leases;
pub use lock_queues::{LockQueueId, LockQueues, LockRequest};
