//! The duties of shard 0, which concern the whole cluster.
//!
//! `admin` answers admins, `dataservers` and `relay` answer dataservers, and `workers` maintains the cluster map. Their
//! state is private to this module, and other shards do not have it.

pub(super) mod admin;
pub(super) mod dataservers;
pub(super) mod metrics;
pub(super) mod recovery;
mod relay;
pub(super) mod survey;
pub(super) mod workers;
