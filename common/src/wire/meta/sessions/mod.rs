//! Messages about the locks, leases and caches that a session holds.

pub mod delegation;
pub mod gateway;
pub mod lock;
pub mod push;
