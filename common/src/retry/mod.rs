//! Building blocks for retry loops: exponential backoff, and finding the leader among the metaservers.

mod backoff;
mod leader;

pub use backoff::Backoff;
pub use leader::{LeaderSearch, LeaderTracker, Learned, redirect_target};
