//! Handles the dataservers' requests about garbage in shard 0, and relays each to the shard of the chunks' slot.
//!
//! No other shard may call a chunk unreferenced. A silent shard only delays the deletion of its own chunks.

use super::ClusterService;
use crate::serve::requests::caller::Peer;
use crate::serve::shards::copies::if_silent;
use crate::serve::workers::gc::Findings;
use crate::shards::link::join_all;
use crate::shards::map_copy::{self, Request, ShardCursor};
use quarry_common::ids::{ChunkId, DiskId, PoolId, ShardId};
use quarry_common::limits::GC_CHUNKS_MAX;
use quarry_common::wire::meta::MetaReply;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::recovery::abandoned_chunks;
use quarry_metaserver_state::contents::gc::{self, ChunkPage};
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_store::blocking;
use serde::de::DeserializeOwned;

/// Chunks with their pools.
type Chunks = Vec<(PoolId, ChunkId)>;

impl ClusterService {
    /// Refuses a request about another dataserver's disk, or about too many chunks.
    fn check_disk(&self, peer: &Peer, disk: DiskId, chunks: usize) -> Result<()> {
        let server = peer.dataserver()?;
        if chunks > GC_CHUNKS_MAX {
            let text =
                format!("too many chunks in one request: {chunks}, the limit is {GC_CHUNKS_MAX}");
            return Err(Error::malformed(text));
        }
        match self.map().topology.disks.get(&disk) {
            Some(found) if found.server == server => Ok(()),
            _ => {
                let text = format!("disk {disk} does not belong to dataserver {server}");
                Err(Error::new(Code::NotMember, text))
            }
        }
    }

    /// Sends each shard a request about its part of `chunks`, concurrently. Returns the replies by ascending shard.
    pub(super) async fn ask_owners<R: DeserializeOwned>(
        &self,
        chunks: &[(PoolId, ChunkId)],
        request: impl Fn(Chunks) -> Request,
    ) -> Result<Vec<Result<R>>> {
        let mut calls = Vec::new();
        for (shard, own) in map_copy::by_shard(chunks, shard_table::count(&*self.kv)?) {
            calls.push(map_copy::call::<R>(&*self.shard, shard, request(own)));
        }
        let replies = join_all(calls).await.into_iter();
        Ok(replies
            .map(|reply| reply.map_err(if_silent(Code::Busy)))
            .collect())
    }

    /// `Due`: a page of what a disk should delete now. The pages go through the shards in order.
    pub(in crate::serve) async fn due(
        &self,
        peer: &Peer,
        disk: DiskId,
        from: Option<(PoolId, ChunkId)>,
    ) -> Result<MetaReply> {
        self.check_disk(peer, disk, 0)?;
        let cursor = ShardCursor::of(from.map(|(_, chunk)| chunk));
        let from = from.filter(|_| cursor.from.is_some());
        let count = shard_table::count(&*self.kv)?;
        let page = if cursor.shard == ShardId::FIRST {
            self.own_due(disk, from).await?
        } else if cursor.shard.0 < count && !self.is_held()? {
            let request = Request::Due { disk, from };
            let page = map_copy::call::<ChunkPage>(&*self.shard, cursor.shard, request).await;
            page.unwrap_or_else(|error| {
                tracing::debug!(%error, "skipping a shard's pending deletes");
                ChunkPage::default()
            })
        } else {
            ChunkPage::default()
        };
        let next_shard = cursor.next_shard(count);
        Ok(MetaReply::Due {
            chunks: page.chunks,
            next: page.next.or(next_shard.map(|start| (PoolId(0), start))),
        })
    }

    /// `Gone`: a disk has deleted these chunks.
    pub(in crate::serve) async fn note_gone(
        &self,
        peer: &Peer,
        disk: DiskId,
        chunks: Chunks,
    ) -> Result<MetaReply> {
        self.check_disk(peer, disk, chunks.len())?;
        let request = |chunks| Request::Gone { disk, chunks };
        let replies = self.ask_owners::<()>(&chunks, request).await?;
        replies.into_iter().collect::<Result<()>>()?;
        Ok(MetaReply::Noted)
    }

    /// `Has`, below feature level 4: a disk has these chunks, and those that are garbage get marked for deletion.
    pub(in crate::serve) async fn handle_has(
        &self,
        peer: &Peer,
        disk: DiskId,
        chunks: Chunks,
    ) -> Result<MetaReply> {
        self.check_disk(peer, disk, chunks.len())?;
        let pending = self
            .examine_in_shards::<Chunks>(&chunks, Request::Has)
            .await?;
        let (mut unwanted, _) = self.split_by_role(disk, pending.concat());
        unwanted.extend(self.abandoned_among(&chunks).await?);
        Ok(MetaReply::Due {
            chunks: unwanted,
            next: None,
        })
    }

    /// `Unconfirmed`: like `Has`, and also names the chunks that the disk need not report again.
    pub(in crate::serve) async fn handle_unconfirmed(
        &self,
        peer: &Peer,
        disk: DiskId,
        chunks: Chunks,
    ) -> Result<MetaReply> {
        self.check_disk(peer, disk, chunks.len())?;
        let mut confirmed = Chunks::new();
        let mut unwanted = self.abandoned_among(&chunks).await?;
        let request = |chunks| Request::Unconfirmed(disk, chunks);
        for findings in self.examine_in_shards::<Findings>(&chunks, request).await? {
            let (now, later) = self.split_by_role(disk, findings.pending);
            confirmed.extend(findings.kept.into_iter().chain(later));
            unwanted.extend(findings.reappeared.into_iter().chain(now));
        }
        Ok(MetaReply::Verdicts {
            confirmed,
            unwanted,
        })
    }

    /// Has the shards look up a disk's chunks, unless deletion is suspended. Returns the replies that arrive.
    async fn examine_in_shards<R: DeserializeOwned>(
        &self,
        chunks: &[(PoolId, ChunkId)],
        request: impl Fn(Chunks) -> Request,
    ) -> Result<Vec<R>> {
        let mut replies = Vec::new();
        if !self.is_held()? {
            for reply in self.ask_owners(chunks, request).await? {
                match reply {
                    Ok(reply) => replies.push(reply),
                    // The disk's next pass reports them again. An error would end this one for all shards.
                    Err(error) if error.code == Code::Busy => {
                        tracing::debug!(%error, "skipping a shard's chunks in a disk's report");
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(replies)
    }

    /// Splits pending deletes into those that a disk deletes at once, and those that wait until they are due. No client
    /// reads from a disk that has no role in the chunk's group.
    fn split_by_role(&self, disk: DiskId, pending: Chunks) -> (Chunks, Chunks) {
        // By this shard's map, since a copy may be older.
        let map = self.map();
        pending.into_iter().partition(|(pool, chunk)| {
            map.locate(*pool, *chunk)
                .is_ok_and(|(_, row)| !gc::has_part(row, disk))
        })
    }

    /// The chunks among `chunks` whose pool or shard no longer exists.
    async fn abandoned_among(&self, chunks: &[(PoolId, ChunkId)]) -> Result<Chunks> {
        let map = self.map();
        let count = shard_table::count(&*self.kv)?;
        if chunks
            .iter()
            .all(|(pool, chunk)| chunk.shard().0 < count && map.pool(*pool).is_ok())
        {
            return Ok(Chunks::new());
        }
        // The view must include a shard or pool that was added just now.
        self.consensus.read_barrier().await?;
        blocking(|| abandoned_chunks(&*self.kv.view(), chunks))
    }
}
