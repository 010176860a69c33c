//! Range scans of the index.
//!
//! Every scan gives RocksDB its upper bound. Without one, the search for the first key beyond the range would step over
//! all deleted keys that follow, of which a disk can have millions until the next compaction.

use super::keys::{FILE, SMALL, group_key, parse_group_key, parse_key};
use super::{Brief, Index};
use crate::disk::format::entry::Entry;
use crate::disk::format::name::{ChunkName, orders_of};
use quarry_common::ids::{ChunkId, PgId, PoolId};
use quarry_common::map::pg_of;
use quarry_common::{Result, codec};
use rocksdb::{DB, DBIterator, Direction, IteratorMode, ReadOptions};
use std::ops::RangeInclusive;

/// The length of the longest key.
const KEY_LEN_MAX: usize = 19;

/// Iterates from the key `first` through the keys that begin with `last`.
pub(super) fn scan<'a>(db: &'a DB, first: &[u8], last: &[u8]) -> DBIterator<'a> {
    let mut end = last.to_vec();
    end.resize(KEY_LEN_MAX + 1, u8::MAX);
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(end);
    db.iterator_opt(IteratorMode::From(first, Direction::Forward), options)
}

impl Index {
    /// The chunks with files in one folder, ordered by name.
    pub fn files_in(&self, folder: u8) -> Result<Vec<ChunkName>> {
        let prefix = [FILE, folder];
        let names = scan(&self.db, &prefix, &prefix).map(|item| {
            let (key, _) = item.map_err(|error| self.refused(error))?;
            parse_key(&key).ok_or_else(|| self.damaged("malformed key"))
        });
        names.collect()
    }

    /// Every sealed chunk with its entry, in no particular order.
    pub fn entries(&self) -> impl Iterator<Item = Result<(ChunkName, Entry)>> {
        let of_kind = move |kind: u8| scan(&self.db, &[kind], &[kind]);
        [FILE, SMALL]
            .into_iter()
            .flat_map(of_kind)
            .map(move |item| {
                let (key, value) = item.map_err(|error| self.refused(error))?;
                let name = parse_key(&key).ok_or_else(|| self.damaged("malformed key"))?;
                let entry = Entry::decode(&value).map_err(|error| self.damaged(error))?;
                Ok((name, entry))
            })
    }

    /// The sealed chunks of a placement group in their order, starting at the order and id `from`.
    pub fn group(
        &self,
        pool: PoolId,
        orders: RangeInclusive<u64>,
        from: (u64, ChunkId),
    ) -> impl Iterator<Item = Result<(ChunkName, Brief)>> {
        let first =
            group_key(pool, from.0, from.1).max(group_key(pool, *orders.start(), ChunkId(0)));
        let last = group_key(pool, *orders.end(), ChunkId(u64::MAX));
        scan(&self.db, &first, &last).map(move |item| {
            let (key, value) = item.map_err(|error| self.refused(error))?;
            let name = parse_group_key(&key).ok_or_else(|| self.damaged("malformed key"))?;
            let brief = codec::decode("disk index listing entry", &value);
            Ok((name, brief.map_err(|error| self.damaged(error))?))
        })
    }

    /// The stored pool numbers that have sealed chunks. Costs a seek for each of them.
    pub fn pools(&self) -> Result<Vec<PoolId>> {
        let mut pools = Vec::new();
        let mut next = Some(0);
        while let Some(pool) = next {
            let from = group_key(PoolId(pool), 0, ChunkId(0));
            let Some(item) = scan(&self.db, &from, &from[..1]).next() else {
                break;
            };
            let (key, _) = item.map_err(|error| self.refused(error))?;
            let name = parse_group_key(&key).ok_or_else(|| self.damaged("malformed key"))?;
            pools.push(name.pool);
            next = name.pool.0.checked_add(1);
        }
        Ok(pools)
    }

    /// The placement groups of a pool that have sealed chunks. Costs a seek for each of them.
    pub fn groups(&self, pool: PoolId, pg_count: u32) -> Result<Vec<PgId>> {
        let mut groups = Vec::new();
        let mut next = Some(0);
        while let Some(order) = next {
            let from = group_key(pool, order, ChunkId(0));
            let Some(item) = scan(&self.db, &from, &from[..3]).next() else {
                break;
            };
            let (key, _) = item.map_err(|error| self.refused(error))?;
            let name = parse_group_key(&key).ok_or_else(|| self.damaged("malformed key"))?;
            let pg = pg_of(name.chunk, pg_count);
            groups.push(pg);
            next = orders_of(pg, pg_count).end().checked_add(1);
        }
        Ok(groups)
    }
}
