//! The metaserver: Raft, the namespace state machine, sessions and the cluster map.
//!
//! Each layer builds on the previous ones: [`kv`] stores the state, [`state`] applies commands to it, and [`raft`]
//! orders the commands. [`session`] and [`controller`] hold the leader's in-memory state and decisions, and [`clock`]
//! the cluster's time. [`serve`] handles requests, and [`server`] starts and stops it all. [`recovery`] writes and
//! restores checkpoints, and [`audit`] writes the audit log.

pub mod audit;
pub mod clock;
pub mod config;
pub mod controller;
mod deprecated;
pub mod kv;
pub mod raft;
pub mod recovery;
pub mod serve;
pub mod server;
pub mod session;
mod shards;
pub mod state;

pub use shards::{
    commit, link as intershard, map_copy as plane, planner as transaction, reads as gather,
};

pub use config::{ClusterSeed, MetaserverConfig};
pub use server::{Metaserver, check_directory, check_identity, has_state};
