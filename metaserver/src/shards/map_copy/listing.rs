//! Lists the referenced chunks of a placement group, shard by shard.
//!
//! A backfilling member reports completion only after this listing, so it doubles as a barrier: each shard first applies
//! the group's current row. Otherwise a shard with an older map could accept an old receipt after the member has
//! skipped that chunk as unreferenced.

use super::{Copier, Request, call};
use crate::shards::link::Host;
use quarry_common::ids::{ChunkId, Epoch, PgId, PoolId, ShardId};
use quarry_common::map::ClusterMap;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::map_state;
pub use quarry_metaserver_state::contents::group_listing::GroupPage;
use quarry_metaserver_state::contents::group_listing::chunks_to_repair;
pub use quarry_metaserver_state::contents::group_listing::group_chunks;
pub use quarry_metaserver_state::contents::group_listing::listed;
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::data_records::RowRecord;
use quarry_metaserver_state::format::keys::{self, MapKey};
use quarry_metaserver_store::{Family, blocking};
use serde::{Deserialize, Serialize};

/// Where a listing over all shards stands.
///
/// A dataserver's cursor is a chunk id, whose slot names the shard. Sequence number 0 is never granted, so that id
/// stands for the start of its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardCursor {
    /// The shard that has the next page.
    pub shard: ShardId,
    /// The position within that shard, unless the page is its first.
    pub from: Option<ChunkId>,
}

impl ShardCursor {
    /// Reads a dataserver's cursor.
    pub fn of(from: Option<ChunkId>) -> ShardCursor {
        ShardCursor {
            shard: from.map_or(ShardId::FIRST, |chunk| chunk.shard()),
            from: from.filter(|chunk| chunk.sequence() != 0),
        }
    }

    /// The dataserver's cursor for the start of the next of `count` shards, if there is one.
    pub fn next_shard(self, count: u32) -> Option<ChunkId> {
        let next = ShardId(self.shard.0 + 1);
        (next.0 < count).then(|| ChunkId::new(next.slot(), 0))
    }
}

/// A request for one page of one shard's chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupQuery {
    /// The pool.
    pub pool: PoolId,
    /// The placement group.
    pub pg: PgId,
    /// The number of groups in shard 0's map.
    pub pg_count: u32,
    /// The epoch of the group's row, which the shard must have applied before it answers.
    pub epoch: Epoch,
    /// The first chunk of the page.
    pub from: Option<ChunkId>,
}

/// Answers a dataserver in shard 0, whose leader has `map`. A page holds chunks of one shard, so a question about one
/// chunk depends on no other.
///
/// # Errors
/// `Unreachable` if that shard is silent. `Malformed` for an unknown group, `Invalid` for a cursor in another one.
pub async fn list_group(
    host: &dyn Host,
    map: &ClusterMap,
    (pool, pg): (PoolId, PgId),
    from: Option<ChunkId>,
) -> Result<GroupPage> {
    let pg_count = map.pool(pool)?.pg_count;
    if pg.0 >= pg_count {
        let text = format!("there is no placement group {pool}.{pg}");
        return Err(Error::malformed(text));
    }
    let view = host.read().await?;
    let cursor = ShardCursor::of(from);
    let count = shard_table::count(&*view)?;
    let (chunks, next) = if cursor.shard == ShardId::FIRST {
        blocking(|| chunks_to_repair(&*view, pool, (pg, pg_count), cursor.from))?
    } else if cursor.shard.0 < count {
        let row: Option<RowRecord> = load(&*view, Family::Map, &keys::map(MapKey::Row(pool, pg)))?;
        drop(view);
        let query = GroupQuery {
            pool,
            pg,
            pg_count,
            epoch: row.unwrap_or_default().0.epoch,
            from: cursor.from,
        };
        call::<GroupPage>(host, cursor.shard, Request::GroupChunks(query)).await?
    } else {
        // The chunk is of a shard that a restore has undone, so nothing refers to it.
        GroupPage::default()
    };
    Ok((chunks, next.or_else(|| cursor.next_shard(count))))
}

/// Answers [`Request::GroupChunks`] in a shard other than shard 0.
pub async fn list_own_chunks(
    host: &dyn Host,
    copier: &Copier,
    query: GroupQuery,
) -> Result<GroupPage> {
    if !query.pg_count.is_power_of_two() || query.pg.0 >= query.pg_count {
        let text = format!("there is no placement group {}.{}", query.pool, query.pg);
        return Err(Error::malformed(text));
    }
    let is_behind = map_state::epoch(&*host.view())? < query.epoch;
    if is_behind {
        copier.catch_up(host).await?;
    }
    let view = host.read().await?;
    if map_state::epoch(&*view)? < query.epoch {
        let shard = host.shard();
        let epoch = query.epoch;
        let text = format!("shard {shard} has not applied map epoch {epoch} yet");
        return Err(Error::new(Code::OldMap, text));
    }
    let group = (query.pg, query.pg_count);
    blocking(|| chunks_to_repair(&*view, query.pool, group, query.from))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::data::{POOL, commit};
    use crate::testing::{World, root};
    use quarry_common::ids::{InodeId, Slot};
    use quarry_common::map::pg_of;
    use std::collections::BTreeSet;

    #[test]
    fn a_cursor_visits_every_shard_from_its_start() {
        let mut cursor = ShardCursor::of(None);
        let mut visited = vec![(cursor.shard.0, cursor.from)];
        while let Some(next) = cursor.next_shard(3) {
            cursor = ShardCursor::of(Some(next));
            visited.push((cursor.shard.0, cursor.from));
        }
        assert_eq!(visited, [(0, None), (1, None), (2, None)]);
        let within = ChunkId::new(Slot(2), 7);
        let cursor = ShardCursor::of(Some(within));
        assert_eq!((cursor.shard, cursor.from), (ShardId(2), Some(within)));
        assert_eq!(ShardCursor::of(None).next_shard(1), None);
    }

    #[test]
    fn a_group_lists_its_referenced_chunks_alone() {
        let world = &mut World::in_memory();
        world.add_disks(3);
        let range = world.grant(400);
        let mut kept = BTreeSet::new();
        for sequence in 0..400 {
            let chunk = ChunkId(range.first.0 + sequence);
            let file = world.put(InodeId::ROOT, &format!("f{sequence}"), b"");
            let receipt = world.receipt(chunk, 5);
            world
                .op(&root(), commit(file.inode, 0, 5, receipt))
                .unwrap();
            if sequence % 3 == 0 {
                // Its record stays, without references.
                let cut = quarry_common::wire::meta::SetAttr {
                    size: Some(0),
                    ..Default::default()
                };
                let op = quarry_common::wire::meta::Op::SetAttr {
                    inode: file.inode,
                    set: cut,
                };
                world.op(&root(), op).unwrap();
            } else {
                kept.insert(chunk);
            }
        }
        let mut found = BTreeSet::new();
        for pg in (0..64).map(PgId) {
            let (chunks, next) = group_chunks(&*world.kv, POOL, (pg, 64), None).unwrap();
            assert_eq!(next, None);
            assert!(
                chunks
                    .iter()
                    .all(|known| pg_of(known.chunk, 64) == pg && known.len == 5)
            );
            if let [_, second, ..] = &chunks[..] {
                let (rest, _) =
                    group_chunks(&*world.kv, POOL, (pg, 64), Some(second.chunk)).unwrap();
                assert_eq!(rest, chunks[1..]);
                let other = (PgId(pg.0 ^ 1), 64);
                let refused = group_chunks(&*world.kv, POOL, other, Some(second.chunk));
                assert_eq!(refused.unwrap_err().code, Code::Invalid);
            }
            found.extend(chunks.iter().map(|known| known.chunk));
        }
        assert_eq!(found, kept);
    }
}
