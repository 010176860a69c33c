//! Runs one merge. The head of the new chunk's placement group builds it, and the other members copy it from there.

use super::replicated_pool;
use crate::serve::ShardService;
use crate::serve::workers::own_session::Ids;
use quarry_common::ids::{ChunkId, DiskId, FileOffset, InodeId, PoolId, SessionId, Version};
use quarry_common::map::ClusterMap;
use quarry_common::net::Peer;
use quarry_common::token::receipt::Durable;
use quarry_common::token::{Access, Capability, MemberMac};
use quarry_common::wire::data::{DataReply, DataRequest, MergeChunk, MergePart};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::contents::extents::{Job, Overwritten, Urgency};
use quarry_metaserver_state::contents::merge::Merged;
use quarry_metaserver_state::machine::command::Action;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The timeout for building a chunk at the rate of repair, and for copying it.
const MAKE_WITHIN: Duration = Duration::from_secs(120);

/// The interval between requests to a member that is still copying.
const CONFIRM_EVERY: Duration = Duration::from_secs(1);

/// The data that a merge replaces in a file that has `live` bytes.
pub(in crate::serve::workers) fn replaced_by(inode: InodeId, live: u64, job: &Job) -> Overwritten {
    let mut old = Overwritten {
        inode,
        live,
        len: 0,
        chunks: Vec::new(),
    };
    for part in &job.parts {
        if let MergePart::Chunk {
            pool, chunk, len, ..
        } = *part
        {
            old.len += u64::from(len);
            old.chunks.push((pool, chunk));
        }
    }
    old
}

impl ShardService {
    /// Merges a range of a file that has `live` bytes, and records the garbage that this leaves.
    pub(super) async fn merge_job(
        self: &Arc<Self>,
        inode: InodeId,
        live: u64,
        job: Job,
        urgency: Urgency,
    ) -> Result<()> {
        let pool = replicated_pool(&self.map())?;
        let mut old = replaced_by(inode, live, &job);
        // A session per merge, because its chunks cannot be collected before it ends.
        let mut ids = Ids::default();
        let (session, chunk) = match ids.take(self, pool).await {
            Ok(taken) => taken,
            Err(error) => return ids.end_session(self).await.and(Err(error)),
        };
        if urgency == Urgency::Background {
            let admitting = Box::pin(self.admit_merge(inode, &job, (pool, chunk)));
            let admitted = self.renewing(session, admitting).await;
            if !matches!(admitted, Ok(true)) {
                return ids.end_session(self).await.and(admitted.map(drop));
            }
        }
        let merged = match self.prepare_merge(session, (pool, chunk), inode, job).await {
            Ok(action) => self.propose(Version::default(), action).await.map(drop),
            Err(error) => Err(error),
        };
        ids.end_session(self).await?;
        if merged.is_err() {
            // The state machine ignores this if the merge was applied after all.
            self.doom(vec![(pool, chunk)]).await?;
        }
        old.chunks.push((pool, chunk));
        self.note_merged(old);
        match merged {
            // The range was overwritten or the file was deleted meanwhile.
            Err(error) if matches!(error.code, Code::Changed | Code::Stale) => Ok(()),
            merged => merged,
        }
    }

    /// Records the garbage of a merge whose session has ended.
    pub(in crate::serve::workers) fn note_merged(&self, old: Overwritten) {
        let step = self.reclaim_step(old.live);
        self.reclaim_state()
            .ledger
            .handle_merged(old, step, Instant::now());
    }

    /// Builds the merged chunk, and returns the command that commits it.
    pub(in crate::serve::workers) async fn prepare_merge(
        self: &Arc<Self>,
        session: SessionId,
        (pool, chunk): (PoolId, ChunkId),
        inode: InodeId,
        job: Job,
    ) -> Result<Action> {
        let map = self.map();
        let runs = job.runs.iter();
        // No run is longer than a window.
        let runs = runs.map(|run| (FileOffset(run.start), run.len() as u32));
        let runs = runs.collect();
        let until = job.until;
        let making = Box::pin(self.make(&map, (pool, chunk), job.parts));
        let receipt = self.renewing(session, making).await?;
        let merged = Merged {
            inode,
            until,
            runs,
            receipt,
        };
        Ok(Action::Merge { session, merged })
    }

    /// Builds a chunk from these parts on all members of its group.
    pub(in crate::serve::workers) async fn make(
        self: &Arc<Self>,
        map: &Arc<ClusterMap>,
        (pool, chunk): (PoolId, ChunkId),
        parts: Vec<MergePart>,
    ) -> Result<quarry_common::token::Receipt> {
        let (_, row) = map.locate(pool, chunk)?;
        let mut members = row.chain();
        let head = members.next();
        let head = head.filter(|_| {
            row.present()
                >= map
                    .pool(pool)
                    .map_or(1, |pool| pool.redundancy.min_members())
        });
        let head = head.ok_or_else(|| {
            let text = format!("the placement group of chunk {chunk} has too few disks");
            Error::new(Code::TooFewDisks, text)
        })?;
        let epoch = row.epoch;
        let request = |peer: &Peer| {
            let capabilities = self.rights_to(&parts, peer.connection.peer_hash())?;
            Ok(DataRequest::Merge(MergeChunk {
                disk: head,
                pool,
                chunk,
                epoch,
                capabilities,
                parts,
            }))
        };
        let made = self.ask_disk(map, head, request, MAKE_WITHIN).await?;
        let DataReply::Merged { len, crc, word } = made else {
            return Err(Error::malformed("a dataserver sent an unexpected reply"));
        };
        let durable = Durable {
            pool,
            chunk,
            epoch,
            len,
            crc,
        };
        self.check_signature(map, head, durable, &word)?;
        let mut copying = JoinSet::new();
        for disk in members {
            let service = Arc::clone(self);
            let map = Arc::clone(map);
            copying.spawn(async move { service.confirm_copy(&map, disk, durable).await });
        }
        let mut signatures = vec![word];
        while let Some(task) = copying.join_next().await {
            let signature = task.map_err(|error| Error::bug(format!("a task failed: {error}")))?;
            signatures.push(signature?);
        }
        Ok(durable.receipt(signatures))
    }

    /// Waits for a member's signature for its copy of a chunk, which may take longer than one request.
    async fn confirm_copy(
        &self,
        map: &ClusterMap,
        disk: DiskId,
        durable: Durable,
    ) -> Result<MemberMac> {
        let begun = Instant::now();
        loop {
            match self.ask_member(map, disk, durable).await {
                Err(error)
                    if matches!(
                        error.code,
                        Code::Overloaded | Code::Busy | Code::Disconnected
                    ) && begun.elapsed() < MAKE_WITHIN =>
                {
                    tracing::debug!(%disk, %error, "a merged chunk is still being copied");
                    tokio::time::sleep(CONFIRM_EVERY).await;
                }
                signature => return signature,
            }
        }
    }

    /// Issues one read capability per pool for the chunks of these parts.
    fn rights_to(&self, parts: &[MergePart], reader: [u8; 32]) -> Result<Vec<Capability>> {
        let mut ranges: BTreeMap<PoolId, (ChunkId, ChunkId)> = BTreeMap::new();
        for part in parts {
            if let MergePart::Chunk { pool, chunk, .. } = part {
                let (first, last) = ranges.entry(*pool).or_insert((*chunk, *chunk));
                (*first, *last) = ((*first).min(*chunk), (*last).max(*chunk));
            }
        }
        let key = self.capability_key()?;
        let expires_at = self.capability_expiry();
        let of = |(pool, (first, last))| {
            Capability::issue(&key, &reader, Access::Read, pool, first..=last, expires_at)
        };
        Ok(ranges.into_iter().map(of).collect())
    }
}
