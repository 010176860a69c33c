//! The additions of release 0.3.0. The examples of its manual are those of 0.2.0.

use quarry_client::{Client, DiskCacheStats};
use quarry_common::version::FeatureLevel;

fn bytes_read(client: &Client) -> u64 {
    let stats: DiskCacheStats = client.disk_cache_stats();
    stats.hit_bytes + stats.miss_bytes
}

fn require_mirrors(level: FeatureLevel) -> quarry_common::Result<()> {
    level.require(FeatureLevel::V3, "mirrors")
}
