//! Cache coherence between the kernel and the cluster.
//!
//! The kernel answers most system calls from its own caches. This module lets it do so safely: once
//! a change is acknowledged on one machine, other mounts stop returning the old state.
//!
//! docs/internals/metadata/caching.md describes the protocol. Two cores decide, without IO or a clock: [`mod@file`] for the pages
//! and the size of each inode, and [`directory`] for dentries. The [`driver`] feeds them events and carries out their
//! actions, and the tests in `model` do the same with a model of the kernel. [`inodes`] and [`dir_cache`] record what the
//! kernel was sent. With `-o ttl` or `-o strict` there are no invalidations, and entries simply expire.
//!
//! # Races of replies, which the driver closes
//!
//! 1. **An invalidation overtakes a reply.** The mount holds the metadata cache's lock from
//!    choosing the TTL until the reply is written, so a later invalidation reaches the kernel after
//!    the reply. A reply that is already outdated gets a TTL of zero.
//! 2. **The kernel has not processed a reply yet,** so it does not have the inode to invalidate.
//!    The invalidation is retried for up to 500 ms after the reply, and a full invalidation is
//!    repeated after that time.
//! 3. **The kernel accepts some replies despite an invalidation:** those to `setattr`, and those
//!    that create a name for a cached inode. Their attributes get a TTL of zero.

pub mod call;
pub mod deadlines;
pub mod dir_cache;
pub mod directory;
pub mod driver;
pub mod eviction;
pub mod file;
pub mod inodes;
pub mod lookup_stats;
pub mod marks;
#[cfg(test)]
mod model;
pub mod ttl;
