//! The placement, conversion and collection of chunks, and the limits on space.

pub(super) mod balance;
pub(super) mod conversion;
pub(super) mod erasure;
pub(super) mod full_cluster;
pub(super) mod large_map;
pub(super) mod merging;
pub(super) mod pools;
pub(super) mod quotas;
pub(super) mod reclaim;
pub(super) mod retirement;
pub(super) mod small_files;
pub(super) mod splitting;
pub(super) mod strided;
pub(super) mod synced_writes;
pub(super) mod usage;
