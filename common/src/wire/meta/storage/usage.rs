//! The stored bytes of each pool by the reason for keeping them, as the shards' leaders have measured them.

use crate::ids::{PoolId, ShardId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Bytes by the reason for which they are stored. A byte with several reasons counts once, for the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Breakdown {
    /// In files that exist or are being written.
    pub live: u64,
    /// In deleted files that can be restored.
    pub undelete: u64,
    /// In snapshots.
    pub snapshots: u64,
    /// The unreferenced parts of chunks that are still needed for their other parts.
    pub overwritten: u64,
    /// Waiting for garbage collection.
    pub garbage: u64,
}

impl Breakdown {
    /// All bytes but the garbage.
    pub fn retained(self) -> u64 {
        let parts = [self.live, self.undelete, self.snapshots, self.overwritten];
        parts.into_iter().fold(0, u64::saturating_add)
    }

    /// All bytes.
    pub fn total(self) -> u64 {
        self.retained().saturating_add(self.garbage)
    }

    /// Multiplies each part by a fraction.
    pub fn scaled(self, numerator: u64, denominator: u64) -> Breakdown {
        let of = |bytes| scale(bytes, numerator, denominator);
        Breakdown {
            live: of(self.live),
            undelete: of(self.undelete),
            snapshots: of(self.snapshots),
            overwritten: of(self.overwritten),
            garbage: of(self.garbage),
        }
    }
}

impl std::ops::AddAssign for Breakdown {
    fn add_assign(&mut self, other: Breakdown) {
        self.live = self.live.saturating_add(other.live);
        self.undelete = self.undelete.saturating_add(other.undelete);
        self.snapshots = self.snapshots.saturating_add(other.snapshots);
        self.overwritten = self.overwritten.saturating_add(other.overwritten);
        self.garbage = self.garbage.saturating_add(other.garbage);
    }
}

/// Multiplies by a fraction and rounds down. The result is 0 if the denominator is.
pub fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    let product = u128::from(value) * u128::from(numerator);
    u64::try_from(product.checked_div(denominator.into()).unwrap_or(0)).unwrap_or(u64::MAX)
}

/// The chunks of one or more shards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// For each pool with chunks, the bytes of one replica or fragment of each.
    pub pools: BTreeMap<PoolId, Breakdown>,
    /// Whether the proportions come from a sample of the chunks.
    pub is_sampled: bool,
    /// The time since the oldest measurement began.
    pub age_ms: u64,
    /// The shards that are left out, because they are silent, too old, or still measuring.
    pub unmeasured: Vec<ShardId>,
}

impl Usage {
    /// Stands in for a shard that has no measurement.
    pub fn unknown(shard: ShardId) -> Usage {
        Usage {
            unmeasured: vec![shard],
            ..Usage::default()
        }
    }

    /// Adds the usage of other shards. Shards never share a chunk.
    pub fn merge(&mut self, other: Usage) {
        for (pool, bytes) in other.pools {
            *self.pools.entry(pool).or_default() += bytes;
        }
        self.is_sampled |= other.is_sampled;
        self.age_ms = self.age_ms.max(other.age_ms);
        self.unmeasured.extend(other.unmeasured);
    }
}
