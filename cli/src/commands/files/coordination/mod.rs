//! Transactions, counters and locks.

pub mod counter;
pub mod lock;
pub mod txn;
