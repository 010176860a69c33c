//! The metadata path: requests to each shard's leader, and the state that the client keeps for them (sessions, cluster
//! map, metadata cache, locks, open-file tokens and access times).

pub mod atime;
pub mod cache;
pub mod invalidation;
mod link;
pub mod locks;
pub mod map_cache;
pub mod older_leader;
pub mod quorum_probe;
mod reply;
mod retry_policy;
pub mod session;
pub mod shards;
pub mod stall_warning;
pub mod tokens;
mod window;

pub use link::MetaLink;
pub(crate) use reply::{expect_reply, unexpected};

use quarry_common::wire::meta::Op;

/// Returns an atomic list of operations without expectations.
pub(crate) fn list_op(ops: Vec<Op>) -> Op {
    let expectations = Vec::new();
    Op::List { expectations, ops }
}
