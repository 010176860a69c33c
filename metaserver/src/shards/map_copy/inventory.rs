//! Lists the referenced chunks of all shards in a range of orders, with which a scrub compares a disk.
//!
//! A chunk's order is its hash with the bits reversed. A disk holds chunks of every shard at every order, so each page
//! merges one page of each shard.

use super::{Request, call, listed};
use crate::shards::link::{Host, join_all};
use quarry_common::Result;
use quarry_common::ids::{ChunkId, PoolId, ShardId};
use quarry_common::map::hash_of;
use quarry_common::wire::meta::CodedChunk;
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::records::{ChunkRecord, Record};
use quarry_metaserver_store::{Family, KvRead, after_prefix, blocking, try_scan};
use serde::{Deserialize, Serialize};
use std::ops::{ControlFlow, RangeInclusive};

/// The limit on the records that all shards together scan for one page.
const PAGE_LEN: u32 = 4_096;

/// The referenced chunks of one page by order, and the order at which the next page begins.
pub type InventoryPage = (Vec<CodedChunk>, Option<u64>);

/// A request for one page of one shard's chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryQuery {
    /// The pool.
    pub pool: PoolId,
    /// The first order.
    pub first: u64,
    /// The last order, inclusive.
    pub last: u64,
    /// The limit on the records scanned.
    pub limit: u32,
}

/// Answers a dataserver in shard 0, after a read barrier.
///
/// # Errors
/// `Unreachable` if a shard is silent, because the range would count as verified without that shard's chunks.
pub async fn list_inventory(
    host: &dyn Host,
    pool: PoolId,
    orders: RangeInclusive<u64>,
) -> Result<InventoryPage> {
    let view = host.view();
    let count = shard_table::count(&*view)?;
    let query = InventoryQuery {
        pool,
        first: *orders.start(),
        last: *orders.end(),
        limit: PAGE_LEN / count,
    };
    let mut pages = vec![blocking(|| scan_page(&*view, query))?];
    drop(view);
    let mut calls = Vec::new();
    for shard in (1..count).map(ShardId) {
        calls.push(call::<InventoryPage>(
            host,
            shard,
            Request::Inventory(query),
        ));
    }
    for page in join_all(calls).await {
        pages.push(page?);
    }
    Ok(merge(pages))
}

/// Answers [`Request::Inventory`] in a shard other than shard 0.
pub async fn list_own_inventory(host: &dyn Host, query: InventoryQuery) -> Result<InventoryPage> {
    let view = host.read().await?;
    blocking(|| scan_page(&*view, query))
}

fn order_of(chunk: ChunkId) -> u64 {
    hash_of(chunk).reverse_bits()
}

/// Merges the shards' pages up to the order where the shortest of them ends.
fn merge(pages: Vec<InventoryPage>) -> InventoryPage {
    let next = pages.iter().filter_map(|(_, next)| *next).min();
    let mut chunks: Vec<CodedChunk> = pages.into_iter().flat_map(|(chunks, _)| chunks).collect();
    chunks.retain(|record| next.is_none_or(|next| order_of(record.chunk) < next));
    chunks.sort_by_cached_key(|record| order_of(record.chunk));
    (chunks, next)
}

/// One page of the chunks that one state refers to.
fn scan_page(state: &dyn KvRead, query: InventoryQuery) -> Result<InventoryPage> {
    let mut chunks = Vec::new();
    let mut seen = 0;
    let mut next = None;
    if query.first > query.last {
        return Ok((chunks, next));
    }
    let prefix = |order: u64| [&query.pool.0.to_be_bytes()[..], &order.to_be_bytes()].concat();
    let start = prefix(query.first);
    let end = after_prefix(&prefix(query.last));
    try_scan(
        state,
        Family::Chunks,
        &start,
        end.as_deref(),
        |key, value| {
            let (_, chunk) = keys::parse_chunk(key)?;
            if seen == query.limit {
                next = Some(order_of(chunk));
                return Ok(ControlFlow::Break(()));
            }
            seen += 1;
            let record = ChunkRecord::from_bytes(value)?;
            chunks.extend(listed(chunk, &record));
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok((chunks, next))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::data::{POOL, commit};
    use crate::testing::{World, root};
    use quarry_common::ids::InodeId;

    /// A state that refers to `count` chunks of its first grant, from the position `skipped` on.
    fn state_with(skipped: u64, count: u64) -> (World, Vec<ChunkId>) {
        let mut world = World::in_memory();
        world.add_disks(3);
        let first = world.grant(400).first.0 + skipped;
        let chunks: Vec<ChunkId> = (first..first + count).map(ChunkId).collect();
        for chunk in &chunks {
            let file = world.put(InodeId::ROOT, &format!("f{}", chunk.0), b"");
            let receipt = world.receipt(*chunk, 5);
            let op = commit(file.inode, 0, 5, receipt);
            world.op(&root(), op).unwrap();
        }
        (world, chunks)
    }

    #[test]
    fn merged_pages_list_each_chunk_of_uneven_shards_once_and_in_order() {
        let shards = [(0, 200), (200, 0), (200, 3), (203, 60)];
        let shards = shards.map(|(skipped, count)| state_with(skipped, count));
        let mut all: Vec<ChunkId> = shards.iter().flat_map(|(_, own)| own.clone()).collect();
        all.sort_by_key(|chunk| order_of(*chunk));
        let expected = &all[10..=250];
        let (mut next, last) = (Some(order_of(all[10])), order_of(all[250]));
        let mut found = Vec::new();
        while let Some(first) = next {
            let query = InventoryQuery {
                pool: POOL,
                first,
                last,
                limit: 7,
            };
            let page = |(world, _): &(World, _)| scan_page(&*world.kv, query).unwrap();
            let (chunks, rest) = merge(shards.iter().map(page).collect());
            found.extend(chunks.iter().map(|record| record.chunk));
            next = rest;
        }
        assert_eq!(found, expected);
    }
}
