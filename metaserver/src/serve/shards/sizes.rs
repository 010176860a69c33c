//! Estimates the bytes in each placement group from the chunk records.
//!
//! A disk's own usage is no measure, because its file system may hold other data.

use super::copies::if_silent;
use crate::serve::ShardService;
use crate::serve::cluster::ClusterService;
use crate::shards::link::join_all;
use crate::shards::map_copy::{self, Request};
use quarry_common::ids::{PgId, PoolId, ShardId};
use quarry_common::map::{Topology, hash_of, pg_of};
use quarry_common::{Code, Result};
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::records::{ChunkRecord, Record};
use quarry_metaserver_store::{Family, KvRead, blocking, try_scan};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The records that are read of each pool. If one chunk in a hundred is large, the estimate is within a few per cent.
const SAMPLE_LEN: usize = 1 << 16;

/// The bytes of one replica of each group.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::serve) struct GroupSizes(BTreeMap<PoolId, Vec<u64>>);

impl GroupSizes {
    /// Reads a bounded sample of the chunk records. The result is exact for small pools.
    fn estimate(state: &dyn KvRead, topology: &Topology) -> Result<GroupSizes> {
        let mut all = BTreeMap::new();
        for (id, pool) in &topology.pools {
            all.insert(*id, sample(state, *id, pool.pg_count, SAMPLE_LEN)?);
        }
        Ok(GroupSizes(all))
    }

    /// Adds the chunks of another shard, whose map may be from before or after a split.
    fn add(&mut self, other: &GroupSizes) {
        for (pool, sizes) in &mut self.0 {
            let Some(more) = other.0.get(pool) else {
                continue;
            };
            if more.len() == sizes.len() {
                for (size, more) in sizes.iter_mut().zip(more) {
                    *size = size.saturating_add(*more);
                }
                continue;
            }
            let total = more.iter().copied().fold(0, u64::saturating_add);
            let mean = total / sizes.len().max(1) as u64;
            for size in sizes {
                *size = size.saturating_add(mean);
            }
        }
    }

    pub(in crate::serve) fn of(&self, pool: PoolId, pg: PgId) -> u64 {
        let size = self.0.get(&pool).and_then(|sizes| sizes.get(pg.0 as usize));
        size.copied().unwrap_or(0)
    }
}

impl ShardService {
    /// The sizes of this shard's chunks.
    pub(super) fn own_group_sizes(&self) -> Result<GroupSizes> {
        blocking(|| GroupSizes::estimate(&*self.kv.view(), &self.map().topology))
    }
}

/// The records are ordered by a hash, so the first `len` are a uniform sample, and the hash of the next one says which
/// fraction of the pool they are.
fn sample(state: &dyn KvRead, pool: PoolId, pg_count: u32, len: usize) -> Result<Vec<u64>> {
    let (from, to) = keys::chunks_of_pg(pool, PgId(0), 1);
    let mut sizes = vec![0; pg_count as usize];
    let mut seen = 0;
    let mut stopped_at = None;
    try_scan(state, Family::Chunks, &from, to.as_deref(), |key, value| {
        let (_, chunk) = keys::parse_chunk(key)?;
        if seen == len {
            stopped_at = Some(hash_of(chunk).reverse_bits());
            return Ok(ControlFlow::Break(()));
        }
        seen += 1;
        let len = ChunkRecord::from_bytes(value)?.len_per_member();
        sizes[pg_of(chunk, pg_count).0 as usize] += u64::from(len);
        Ok(ControlFlow::Continue(()))
    })?;
    if let Some(position) = stopped_at {
        let total = (u128::from(sizes.iter().sum::<u64>()) << 64) / u128::from(position.max(1));
        sizes.fill(u64::try_from(total / u128::from(pg_count)).unwrap_or(u64::MAX));
    }
    Ok(sizes)
}

impl ClusterService {
    /// The sizes over all shards.
    ///
    /// # Errors
    /// `Busy` if a shard is silent, since the space that a drain needs would be underestimated.
    pub(in crate::serve) async fn group_sizes(&self) -> Result<GroupSizes> {
        let mut sizes = self.own_group_sizes()?;
        let mut calls = Vec::new();
        for shard in (1..shard_table::count(&*self.kv)?).map(ShardId) {
            calls.push(map_copy::call::<GroupSizes>(
                &*self.shard,
                shard,
                Request::GroupSizes,
            ));
        }
        for more in join_all(calls).await {
            sizes.add(&more.map_err(if_silent(Code::Busy))?);
        }
        Ok(sizes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;
    use quarry_common::checksum::Crc;
    use quarry_common::ids::ChunkId;
    use quarry_metaserver_store::Batch;

    #[test]
    fn the_sizes_of_shards_add_up_also_across_a_split() {
        let of = |sizes: &[u64]| GroupSizes([(PoolId(1), sizes.to_vec())].into());
        let mut sizes = of(&[1, 2, 3, 4]);
        sizes.add(&of(&[10, 0, 0, 20]));
        assert_eq!(sizes.0[&PoolId(1)], [11, 2, 3, 24]);
        sizes.add(&of(&[100, 300]));
        assert_eq!(sizes.0[&PoolId(1)], [111, 102, 103, 124]);
    }

    #[test]
    fn a_sample_estimates_what_a_full_scan_counts() {
        let (world, mut batch) = (World::in_memory(), Batch::new());
        for (pool, id) in (0..20_000).map(|id| (PoolId(1 + (id % 2) as u16), id)) {
            let record = ChunkRecord {
                references: 1,
                len: 1_000 * u32::from(pool.0),
                crc: Crc(0),
                referenced: 0,
                storage: Default::default(),
            };
            let key = keys::chunk(pool, ChunkId(id));
            batch.put(Family::Chunks, key, record.to_bytes());
        }
        world.kv.write(&batch).unwrap();
        let total = |len| -> u64 { sample(&*world.kv, PoolId(1), 16, len).unwrap().iter().sum() };
        assert_eq!(total(10_000), 10_000_000);
        let estimate = total(2_000);
        assert!((9_000_000..11_000_000).contains(&estimate), "{estimate}");
    }
}
