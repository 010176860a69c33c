//! Estimates the bytes in each placement group from the chunk records.
//!
//! A disk's own usage is no measure, because its file system may hold other data.

use crate::kv::{Family, KvRead, try_scan};
use crate::state::keys;
use crate::state::records::{ChunkRecord, Record};
use quarry_common::Result;
use quarry_common::ids::{PgId, PoolId};
use quarry_common::map::{Topology, hash_of, pg_of};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The records that are read of each pool. If one chunk in a hundred is large, the estimate is within a few per cent.
const SAMPLE_LEN: usize = 1 << 16;

/// The bytes of one replica of each group.
pub(super) struct GroupSizes(BTreeMap<PoolId, Vec<u64>>);

impl GroupSizes {
    /// Reads a bounded sample of the chunk records. The result is exact for small pools.
    pub(super) fn estimate(state: &dyn KvRead, topology: &Topology) -> Result<GroupSizes> {
        let mut all = BTreeMap::new();
        for (id, pool) in &topology.pools {
            all.insert(*id, sample(state, *id, pool.pg_count, SAMPLE_LEN)?);
        }
        Ok(GroupSizes(all))
    }

    pub(super) fn of(&self, pool: PoolId, pg: PgId) -> u64 {
        let size = self.0.get(&pool).and_then(|sizes| sizes.get(pg.0 as usize));
        size.copied().unwrap_or(0)
    }
}

/// The records are ordered by a hash, so the first `len` are a uniform sample, and the hash of the next one says which
/// fraction of the pool they are.
fn sample(state: &dyn KvRead, pool: PoolId, pg_count: u32, len: usize) -> Result<Vec<u64>> {
    let (from, to) = keys::chunks_of_pg(pool, PgId(0), 1);
    let (mut sizes, mut seen, mut stopped_at) = (vec![0; pg_count as usize], 0, None);
    try_scan(state, Family::Chunks, &from, to.as_deref(), |key, value| {
        let (_, chunk) = keys::parse_chunk(key)?;
        if seen == len {
            stopped_at = Some(hash_of(chunk).reverse_bits());
            return Ok(ControlFlow::Break(()));
        }
        seen += 1;
        sizes[pg_of(chunk, pg_count).0 as usize] += u64::from(ChunkRecord::from_bytes(value)?.len);
        Ok(ControlFlow::Continue(()))
    })?;
    if let Some(position) = stopped_at {
        let total = (u128::from(sizes.iter().sum::<u64>()) << 64) / u128::from(position.max(1));
        sizes.fill(u64::try_from(total / u128::from(pg_count)).unwrap_or(u64::MAX));
    }
    Ok(sizes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Batch;
    use crate::state::testing::World;
    use quarry_common::checksum::Crc;
    use quarry_common::ids::ChunkId;

    #[test]
    fn a_sample_estimates_what_a_full_scan_counts() {
        let (world, mut batch) = (World::in_memory(), Batch::new());
        for (pool, id) in (0..20_000).map(|id| (PoolId(1 + (id % 2) as u16), id)) {
            let record = ChunkRecord {
                references: 1,
                len: 1_000 * u32::from(pool.0),
                crc: Crc(0),
                referenced: 0,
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
