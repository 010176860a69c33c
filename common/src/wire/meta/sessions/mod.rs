//! Messages about the locks, leases and caches that a session holds.

#[doc(hidden)]
pub mod clients;
pub mod delegation;
pub mod gateway;
pub mod lock;
pub mod push;
