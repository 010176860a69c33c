//! Lists a disk's chunks: one, all, or those of a placement group.

use crate::disk::format::name::{
    ChunkName, FRAGMENT_INDEXES, fragment_pool, is_storable, orders_of,
};
use crate::disk::{ChunkInfo, ChunkKind, ChunkState, Disk};
use quarry_common::Result;
use quarry_common::ids::{ChunkId, PgId, PoolId};
use quarry_common::map::{ClusterMap, pg_of};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A page of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Chunks in the order of the group (see [`ChunkName::order`]).
    pub chunks: Vec<(ChunkId, ChunkInfo)>,
    /// Where the next page begins, if there is one.
    pub next: Option<ChunkId>,
}

impl Disk {
    /// Information about a chunk, or `None` if the disk does not know it.
    pub fn stat(&self, pool: PoolId, chunk: ChunkId) -> Result<Option<ChunkInfo>> {
        let name = ChunkName { pool, chunk };
        let shared = &self.0.shared;
        let (open, entry) = match shared.open_chunks.get(name) {
            Some(durable) => (true, durable),
            None => (false, shared.index.get(name)?.map(Arc::new)),
        };
        // A bad copy is still reported as bad while repair has it open to replace it.
        let state = if shared.is_bad(name) {
            ChunkState::SetAside
        } else if open {
            ChunkState::Open
        } else if entry.is_some() {
            ChunkState::Sealed
        } else {
            return Ok(None);
        };
        Ok(Some(ChunkInfo::new(entry.as_deref(), state)))
    }

    /// Every chunk of the disk, in no particular order. Open and quarantined chunks come from memory, and sealed
    /// ones from the index. Blocks.
    pub fn chunks(&self) -> impl Iterator<Item = Result<(ChunkName, ChunkInfo)>> {
        let shared = &self.0.shared;
        let open =
            shared.open_chunks.all().into_iter().map(|(name, durable)| {
                (name, ChunkInfo::new(durable.as_deref(), ChunkState::Open))
            });
        // A bad copy without an index entry is known only by its quarantine marker.
        let quarantine = shared.quarantine.names().into_iter().filter_map(|name| {
            match shared.index.contains(name) {
                Ok(true) => None,
                Ok(false) => Some(Ok((name, ChunkInfo::new(None, ChunkState::SetAside)))),
                Err(error) => Some(Err(error)),
            }
        });
        let sealed = shared.index.entries().map(|item| {
            let (name, entry) = item?;
            let state = if shared.is_bad(name) { ChunkState::SetAside } else { ChunkState::Sealed };
            Ok((name, ChunkInfo::new(Some(&entry), state)))
        });
        open.map(Ok).chain(quarantine).chain(sealed)
    }

    /// Lists up to `limit` chunks of a placement group in any state, starting at `from`. Open chunks have their
    /// durable length. No chunk in the page's range that was durable at the time of the call is omitted. Blocks.
    ///
    /// # Errors
    /// Index errors.
    pub fn group(
        &self,
        pool: PoolId,
        (pg, pg_count): (PgId, u32),
        from: Option<ChunkId>,
        limit: usize,
    ) -> Result<Page> {
        let shared = &self.0.shared;
        let order = |chunk| ChunkName { pool, chunk }.order();
        let from = from.map_or((0, ChunkId(0)), |chunk| (order(chunk), chunk));
        let is_ours = |name: &ChunkName| {
            name.pool == pool
                && pg_of(name.chunk, pg_count) == pg
                && (name.order(), name.chunk) >= from
        };
        let mut found: BTreeMap<(u64, ChunkId), ChunkInfo> = BTreeMap::new();
        // Read the open chunks first. A writer indexes its chunk before it releases its claim, so a chunk that is
        // sealed meanwhile appears in at least one of the two.
        for (name, durable) in shared.open_chunks.all() {
            if is_ours(&name) {
                let info = ChunkInfo::new(durable.as_deref(), ChunkState::Open);
                found.insert((name.order(), name.chunk), info);
            }
        }
        let bad = shared.quarantine.names().into_iter();
        for name in bad.chain(shared.missing.names()) {
            if is_ours(&name) {
                let info = ChunkInfo::new(shared.index.get(name)?.as_ref(), ChunkState::SetAside);
                found.insert((name.order(), name.chunk), info);
            }
        }
        let sealed = shared.index.group(pool, orders_of(pg, pg_count), from);
        for item in sealed.take(limit + 1) {
            let (name, brief) = item?;
            let info = ChunkInfo {
                len: brief.len,
                crc: brief.crc,
                state: ChunkState::Sealed,
                kind: if brief.small { ChunkKind::Small } else { ChunkKind::File },
            };
            let known = found.entry((name.order(), name.chunk)).or_insert(info);
            // A sealed chunk that is claimed for a move, replacement or deletion is listed as sealed while it has
            // its index entry.
            if known.state == ChunkState::Open && known.len <= info.len {
                *known = info;
            }
        }
        let mut chunks: Vec<(ChunkId, ChunkInfo)> = found
            .into_iter()
            .map(|((_, chunk), info)| (chunk, info))
            .collect();
        let next = chunks.get(limit).map(|(chunk, _)| *chunk);
        chunks.truncate(limit);
        Ok(Page { chunks, next })
    }

    /// The groups of a pool of which the disk has sealed chunks. Blocks.
    ///
    /// # Errors
    /// Index errors.
    pub fn groups(&self, pool: PoolId, pg_count: u32) -> Result<Vec<PgId>> {
        self.0.shared.index.groups(pool, pg_count)
    }

    /// The indexes under which the disk has fragments of a pool, in any state, ascending. Blocks.
    ///
    /// # Errors
    /// Index errors.
    pub fn fragment_indexes(&self, pool: PoolId) -> Result<Vec<u8>> {
        let shared = &self.0.shared;
        // Open chunks before the index: a fragment that is sealed meanwhile is found in one of them.
        let open = shared.open_chunks.all().into_iter().map(|(name, _)| name);
        let mut indexes: BTreeSet<u8> = open
            .chain(shared.quarantine.names())
            .filter(|name| name.cluster_pool() == pool)
            .filter_map(ChunkName::fragment_index)
            .collect();
        for index in (0..FRAGMENT_INDEXES).filter(|index| is_storable(pool, *index)) {
            if !self.groups(fragment_pool(pool, index), 1)?.is_empty() {
                indexes.insert(index);
            }
        }
        Ok(indexes.into_iter().collect())
    }

    /// The pool numbers under which the disk stores a pool: its own, and the [`fragment_pool`] of each index. Blocks,
    /// unless the map shows that the pool is replicated.
    ///
    /// # Errors
    /// Index errors.
    pub(crate) fn stored_pools(&self, map: &ClusterMap, pool: PoolId) -> Result<Vec<PoolId>> {
        let mut pools = vec![pool];
        let known = map.topology.pools.get(&pool);
        if known.is_none_or(|known| known.redundancy.scheme().is_some()) {
            let indexes = self.fragment_indexes(pool)?.into_iter();
            pools.extend(indexes.map(|index| fragment_pool(pool, index)));
        }
        Ok(pools)
    }

    /// The stored pool numbers of all sealed and quarantined chunks, whether or not the map has their pools. Blocks.
    pub(crate) fn pools(&self) -> Result<BTreeSet<PoolId>> {
        let bad = self.bad_copies().into_iter().map(|name| name.pool);
        Ok(bad.chain(self.0.shared.index.pools()?).collect())
    }

    /// All quarantined chunks. Excludes those that are only missing.
    pub fn bad_copies(&self) -> Vec<ChunkName> {
        self.0.shared.quarantine.names()
    }
}
