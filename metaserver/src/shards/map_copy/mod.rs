//! Connects the shards to the data plane.
//!
//! Shard 0 owns the cluster map, and the dataservers talk only to its leader. The other shards keep a copy of the map
//! ([`Copier`]). Only the shard of a chunk's slot knows whether the chunk is referenced, so shard 0's leader relays each
//! question about chunks to that shard.

mod copier;
mod inventory;
mod listing;

pub use copier::Copier;
pub use inventory::{InventoryPage, InventoryQuery, list_inventory, list_own_inventory};
pub use listing::{
    GroupPage, GroupQuery, ShardCursor, group_chunks, list_group, list_own_chunks, listed,
};

use crate::shards::link::{self, Host};
use bytes::Bytes;
use quarry_common::ids::{ChunkId, DiskId, PoolId, ShardId};
use quarry_common::{Result, codec};
use quarry_metaserver_state::cluster::copies::Stamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A request between leaders about the cluster map or about chunks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// To shard 0: what a copy lacks. Reply: `Option<Page>`, which is `None` if it lacks nothing.
    Fetch {
        /// The shard that asks.
        shard: ShardId,
        /// The state of its copy.
        from: Stamp,
        /// The index of the page.
        index: u32,
    },
    /// To shard 0: puts a pool into use. Reply: `()`.
    UsePool(PoolId),
    /// From shard 0: its records have changed. Reply: `()`, once the copy has caught up.
    CatchUp {
        /// A user whose sessions end because of a revocation.
        revoked: Option<String>,
    },
    /// From shard 0: the referenced chunks of a placement group. Reply: [`GroupPage`].
    GroupChunks(GroupQuery),
    /// From shard 0: which of these chunks are referenced. Reply: `Vec<(PoolId, CommittedChunk)>`.
    Referenced(Vec<(PoolId, ChunkId)>),
    /// From shard 0: what a disk should delete now. Reply: `ChunkPage`.
    Due {
        /// The disk.
        disk: DiskId,
        /// The end of the page before.
        from: Option<(PoolId, ChunkId)>,
    },
    /// From shard 0: a disk has deleted these chunks. Reply: `()`.
    Gone {
        /// The disk.
        disk: DiskId,
        /// The chunks.
        chunks: Vec<(PoolId, ChunkId)>,
    },
    /// From shard 0: a disk has these chunks. Reply: those that are pending delete, as `Vec<(PoolId, ChunkId)>`.
    Has(Vec<(PoolId, ChunkId)>),
    /// From shard 0: the bytes in the placement groups. Reply: `GroupSizes`.
    GroupSizes,
    /// From shard 0: when the first undelete period ends. Reply: `Option<Nanos>`.
    FirstExpiry,
    /// From shard 0: disks are full, so purge up to this many bytes of deleted files. Reply: the bytes purged, as `u64`.
    MakeRoom(u64),
    /// A question about redundancy policies or conversion, which names its reply.
    Conversion(quarry_metaserver_state::contents::policies::Query),
    /// From shard 0: the referenced chunks in a range of orders. Reply: [`InventoryPage`].
    Inventory(InventoryQuery),
    /// From shard 0, at feature level 4: a disk's unconfirmed chunks. Reply: `Findings`.
    #[doc(hidden)]
    Unconfirmed(DiskId, Vec<(PoolId, ChunkId)>),
}

/// Sends a request to the leader of a shard.
pub async fn call<R: DeserializeOwned>(
    host: &dyn Host,
    to: ShardId,
    request: Request,
) -> Result<R> {
    link::call(host, to, link::Request::Plane(request)).await
}

/// Sorts chunks by the shard that owns them, keeping their order. Those of none of the `count` shards are left out.
pub fn by_shard(
    chunks: &[(PoolId, ChunkId)],
    count: u32,
) -> BTreeMap<ShardId, Vec<(PoolId, ChunkId)>> {
    let mut owned: BTreeMap<ShardId, Vec<_>> = BTreeMap::new();
    for &(pool, chunk) in chunks.iter().filter(|(_, chunk)| chunk.shard().0 < count) {
        owned.entry(chunk.shard()).or_default().push((pool, chunk));
    }
    owned
}

/// Encodes the reply to a [`Request`].
pub fn reply<R: Serialize>(result: Result<R>) -> Result<Bytes> {
    result.map(|reply| codec::encode(&reply).into())
}
