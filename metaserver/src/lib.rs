//! The metaserver: Raft, the namespace state machine, sessions and the cluster map.
//!
//! Three internal crates are the base: [`kv`] stores the state, [`state`] applies commands to it, and [`raft`] orders
//! the commands. These modules only re-export their released items.
//!
//! [`session`] and [`controller`] hold the leader's in-memory state and decisions, and [`clock`]
//! the cluster's time. [`serve`] handles requests, and [`server`] starts and stops it all. [`recovery`] writes and
//! restores checkpoints, and [`audit`] writes the audit log.

pub mod audit;
pub mod clock;
pub mod config;
pub mod controller;
mod deprecated;
pub mod recovery;
pub mod serve;
pub mod server;
pub mod session;
mod shards;

// Included by path, because a Cargo feature would build the state crate and all its dependents a second time.
#[cfg(test)]
#[allow(dead_code, reason = "shared with the tests of the state machine")]
#[path = "../state/src/testing/mod.rs"]
mod testing;

pub use shards::{
    commit, link as intershard, map_copy as plane, planner as transaction, reads as gather,
};

pub use config::{ClusterSeed, MetaserverConfig};
pub use deprecated::moved::{kv, raft, state};
pub use server::{Metaserver, check_directory, check_identity, has_state};
