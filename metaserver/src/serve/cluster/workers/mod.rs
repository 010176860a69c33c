//! The background tasks of shard 0, each with the requests that control it.

pub(in crate::serve) mod balancing;
pub(in crate::serve) mod members;
pub(in crate::serve) mod reports;
pub(in crate::serve) mod retirement;
pub(in crate::serve) mod rotation;
