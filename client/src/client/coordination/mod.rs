//! Coordination between clients: locks, counters and transactions.

mod counter;
pub mod lock;
mod transact;
