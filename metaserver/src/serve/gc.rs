//! Garbage collection on the leader: its pass over unreferenced chunks, and the dataservers' requests about them.
//!
//! It has no soft state to lose: the replicated state records which chunks are pending deletion and which disks have
//! deleted them.

use super::caller::Peer;
use super::{Service, lookup};
use crate::raft::blocking;
use crate::state::command::{Action, Reply};
use crate::state::gc::{self, ChunkPage, ChunkStatus};
use crate::state::keys::SystemKey;
use crate::state::session::OpenRanges;
use quarry_common::ids::{ChunkId, DiskId, Epoch, PoolId, Version};
use quarry_common::limits::GC_CHUNKS_MAX;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::MetaReply;
use quarry_common::{Code, Error, Result};
use std::sync::Arc;
use std::time::Duration;

/// The interval between scans for unreferenced chunks. Nothing waits for removed data to be collected.
const EVERY: Duration = Duration::from_secs(5);

/// Marks unreferenced chunks for deletion, forever. An error aborts the pass, and the next pass starts over.
pub async fn collect_garbage(service: Arc<Service>) {
    let mut swept_at = Epoch::ZERO;
    loop {
        tokio::time::sleep(EVERY).await;
        if !service.consensus.is_leader() {
            swept_at = Epoch::ZERO;
            continue;
        }
        if let Err(error) = pass(&service, &mut swept_at).await {
            tracing::warn!(%error, "garbage collection pass aborted");
        }
    }
}

async fn pass(service: &Service, swept_at: &mut Epoch) -> Result<()> {
    let mut from = None;
    loop {
        let page = blocking(|| candidates(service, from))?;
        service.doom(page.chunks).await?;
        from = page.next;
        if from.is_none() {
            break;
        }
    }
    // A member's word forgets what it was the last to say. Only without any word, when a member that was waited
    // for has left, is there something to look for.
    let epoch = service.map().epoch;
    while epoch > *swept_at {
        let page = blocking(|| gc::forgettable(&*service.kv.view(), &service.map(), from))?;
        service.gone(None, page.chunks).await?;
        from = page.next;
        if from.is_none() {
            *swept_at = epoch;
        }
    }
    Ok(())
}

/// A page of what lost its references and nobody may commit any more, as far as can be seen from here: both are looked
/// at again when the command is applied.
fn candidates(service: &Service, from: Option<(PoolId, ChunkId)>) -> Result<ChunkPage> {
    let view = service.kv.view();
    let mut page = gc::unreferenced(&*view, from)?;
    let (map, open) = (service.map(), OpenRanges::of(&*view));
    let mut kept = Vec::new();
    for (pool, chunk) in page.chunks {
        if gc::chunk_status(&map.topology, &open, pool, chunk)? == ChunkStatus::Nobodys {
            kept.push((pool, chunk));
        }
    }
    page.chunks = kept;
    Ok(page)
}

impl Service {
    async fn doom(&self, chunks: Vec<(PoolId, ChunkId)>) -> Result<()> {
        if chunks.is_empty() {
            return Ok(());
        }
        match self
            .propose(Version::default(), Action::Doom(chunks))
            .await?
        {
            Reply::Doomed(0) => Ok(()),
            Reply::Doomed(count) => {
                tracing::info!(count, "marked chunks for deletion");
                Ok(())
            }
            other => Err(Error::bug(format!(
                "unexpected reply to marking chunks for deletion: {other:?}"
            ))),
        }
    }

    async fn gone(&self, disk: Option<DiskId>, chunks: Vec<(PoolId, ChunkId)>) -> Result<()> {
        if chunks.is_empty() {
            return Ok(());
        }
        let action = Action::Gone { disk, chunks };
        self.propose(Version::default(), action).await.map(drop)
    }

    /// A dataserver speaks for its own disks alone, and of so many chunks.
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

    /// `Due`: what a disk is to delete now.
    pub(super) async fn due(
        &self,
        peer: &Peer,
        disk: DiskId,
        from: Option<(PoolId, ChunkId)>,
    ) -> Result<MetaReply> {
        self.check_disk(peer, disk, 0)?;
        self.consensus.read_barrier().await?;
        let grace = u64::try_from(self.settings.doom_grace.as_micros()).unwrap_or(u64::MAX);
        let until = Version(Nanos::now().micros().saturating_sub(grace));
        let page = gc::due(&*self.kv.view(), &self.map(), disk, until, from)?;
        Ok(reply(page))
    }

    /// `Gone`: a disk does not have these.
    pub(super) async fn note_gone(
        &self,
        peer: &Peer,
        disk: DiskId,
        chunks: Vec<(PoolId, ChunkId)>,
    ) -> Result<MetaReply> {
        self.check_disk(peer, disk, chunks.len())?;
        self.gone(Some(disk), chunks).await?;
        Ok(MetaReply::Noted)
    }

    /// `Has`: a disk tells what it has. What is nobody's is doomed; of that, a disk without a part in the
    /// group, from which nobody reads, is to delete it now, and the others when it is due.
    pub(super) async fn handle_has(
        &self,
        peer: &Peer,
        disk: DiskId,
        chunks: Vec<(PoolId, ChunkId)>,
    ) -> Result<MetaReply> {
        self.check_disk(peer, disk, chunks.len())?;
        self.consensus.read_barrier().await?;
        let nobodys = blocking(|| self.with_status(&chunks, ChunkStatus::Nobodys))?;
        self.doom(nobodys).await?;
        let map = self.map();
        let mut doomed = blocking(|| self.with_status(&chunks, ChunkStatus::Doomed))?;
        doomed.retain(|(pool, chunk)| {
            map.locate(*pool, *chunk)
                .is_ok_and(|(_, row)| !gc::has_part(row, disk))
        });
        Ok(reply(ChunkPage {
            chunks: doomed,
            next: None,
        }))
    }

    /// Those of `chunks` that stand so.
    fn with_status(
        &self,
        chunks: &[(PoolId, ChunkId)],
        wanted: ChunkStatus,
    ) -> Result<Vec<(PoolId, ChunkId)>> {
        let view = self.kv.view();
        let (map, open) = (self.map(), OpenRanges::of(&*view));
        let mut found = Vec::new();
        for (pool, chunk) in chunks {
            if gc::chunk_status(&map.topology, &open, *pool, *chunk)? == wanted {
                found.push((*pool, *chunk));
            }
        }
        Ok(found)
    }

    /// How many chunks wait for their deletion.
    pub(super) fn doomed_chunks(&self) -> Result<u64> {
        lookup::number(&*self.kv, SystemKey::DoomedChunks)
    }
}

fn reply(page: ChunkPage) -> MetaReply {
    MetaReply::Due {
        chunks: page.chunks,
        next: page.next,
    }
}
