//! Cache coherence between the kernel and the cluster.

pub mod dir_cache;
pub mod dir_refs;
pub mod eviction;
pub mod inodes;
pub mod invalidator;
pub mod lookup_stats;
pub mod page_invalidator;
pub mod pages;
pub mod search_permission;
pub mod ttl;
