//! Crashes and damage, and the tools that find and repair them.

pub(super) mod checkpoints;
pub(super) mod failover;
pub(super) mod fsck;
pub(super) mod membership;
pub(super) mod metaserver_recovery;
pub(super) mod open_handles;
mod power_cut;
pub(super) mod scrub;
