//! Extent merging on the leader: combines ranges that were written in many small pieces, whether or not their writer is
//! still alive.
//!
//! The dataservers move the data. The head of the new chunk's placement group builds it from the old chunks, and the
//! other members copy it from there. This is background work, so the whole cluster merges one range at a time, with
//! pauses.

use super::own_session::Ids;
use crate::serve::{ShardService, lookup};
use quarry_common::ids::{ChunkId, DiskId, FileOffset, InodeId, PoolId, Version};
use quarry_common::map::ClusterMap;
use quarry_common::net::Peer;
use quarry_common::token::receipt::Durable;
use quarry_common::token::{Access, Capability, MemberMac};
use quarry_common::wire::data::{DataReply, DataRequest, MergeChunk, MergePart};
use quarry_common::worker::Pace;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::contents::extents::{Found, Job, QUIET, find};
use quarry_metaserver_state::contents::merge::Merged;
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::records::InodeRecord;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::{Family, blocking};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The interval between scans of the list of fragmented files.
const EVERY: Duration = Duration::from_secs(1);

/// The delay between a failure and the next file.
const AFTER_FAILURE: Duration = Duration::from_secs(10);

/// The limits on files per pass, and on ranges merged per file before the next file's turn.
const FILES_AT_ONCE: usize = 64;
const JOBS_AT_ONCE: usize = 64;

/// The length of a pause, as a multiple of the work that preceded it.
const PAUSE: u32 = 2;

/// The timeout for building a chunk at the rate of repair, and for copying it.
const MAKE_WITHIN: Duration = Duration::from_secs(120);

/// Puts fragmented files together, for ever. An error ends a pass, and the next one goes on with the file after it.
pub async fn merge(service: Arc<ShardService>) {
    let mut after = InodeId(0);
    let worker = service
        .workers
        .register("extent merging", Pace::Every(EVERY));
    loop {
        worker.tick().await;
        let round = async {
            let mut ids = Ids::default();
            let done = pass(&service, &mut after, &mut ids).await;
            done.and(ids.give_back(&service).await)
        };
        if worker.step(round).await.is_none() {
            tokio::time::sleep(AFTER_FAILURE).await;
        }
    }
}

async fn pass(service: &Arc<ShardService>, after: &mut InodeId, ids: &mut Ids) -> Result<()> {
    if service.is_held()? {
        return Ok(());
    }
    let files = lookup::fragmented(&*service.kv.view(), *after, FILES_AT_ONCE)?;
    let are_all = files.len() < FILES_AT_ONCE;
    let mut whole = Vec::new();
    for inode in files {
        *after = inode;
        whole.extend(service.merge_file(inode, ids).await?);
    }
    if are_all {
        *after = InodeId(0);
    }
    if !whole.is_empty() {
        service
            .propose(Version::default(), Action::Whole(whole))
            .await?;
    }
    Ok(())
}

/// Pauses after something that was begun then, but not for longer than the session lives without a word.
async fn pause_after(begun: Instant, renew_every: Duration) {
    let pause = (begun.elapsed() * PAUSE).min(renew_every);
    tokio::time::sleep(pause).await;
}

/// The pool of all new replicated chunks, whatever the pools of their sources are.
pub(in crate::serve) fn replicated_pool(map: &ClusterMap) -> Result<PoolId> {
    let first = map.topology.pools.keys().next().copied();
    first.ok_or_else(|| Error::bug("there are files but no pool"))
}

impl ShardService {
    /// Merges what is to be merged of a file now. Its version if nothing is left, also for later.
    async fn merge_file(
        self: &Arc<Self>,
        inode: InodeId,
        ids: &mut Ids,
    ) -> Result<Option<(InodeId, Version)>> {
        let (mut from, mut first, mut is_whole) = (0, None, true);
        for _ in 0..JOBS_AT_ONCE {
            let begun = Instant::now();
            let Some(found) = blocking(|| self.look(inode, from))? else {
                return Ok(None);
            };
            is_whole &= !found.later;
            let version = *first.get_or_insert(found.data_version);
            let Some(job) = found.job else {
                // To look through a long file takes long, and it is listed for as long as somebody writes to it.
                pause_after(begun, self.settings.renew_every()).await;
                return Ok(is_whole.then_some((inode, version)));
            };
            from = job.runs.first().map_or(0, |run| run.start);
            let (runs, extents) = (job.runs.len(), job.parts.len());
            match self.merge_job(inode, job, ids).await {
                Ok(()) => tracing::debug!(%inode, extents, runs, "merged a range"),
                // Whoever writes to it comes first.
                Err(error) if matches!(error.code, Code::Changed | Code::Stale) => return Ok(None),
                Err(error) => return Err(error.context(format!("inode {inode}"))),
            }
            pause_after(begun, self.settings.renew_every()).await;
        }
        Ok(None)
    }

    /// Looks at a file that has a name, from the window with an offset on.
    fn look(&self, inode: InodeId, from: u64) -> Result<Option<Found>> {
        let view = self.kv.view();
        let file: Option<InodeRecord> = load(&*view, Family::Inodes, &keys::inode(inode))?;
        let Some(file) = file.filter(|file| file.links > 0) else {
            return Ok(None);
        };
        // Versions may be ahead of the clock, so derive the present from the versions that are old enough.
        let quiet = self.clock.version_before(Duration::from_micros(QUIET));
        let now = Version(quiet.0.saturating_add(QUIET).saturating_sub(1));
        find(&*view, inode, &file, from, now).map(Some)
    }

    async fn merge_job(self: &Arc<Self>, inode: InodeId, job: Job, ids: &mut Ids) -> Result<()> {
        let map = self.map();
        let pool = replicated_pool(&map)?;
        let (session, chunk) = ids.take(self, pool).await?;
        let runs = job.runs.iter();
        // No run is longer than a window.
        let runs = runs.map(|run| (FileOffset(run.start), run.len() as u32));
        let (runs, until) = (runs.collect(), job.until);
        let making = Box::pin(self.make(&map, (pool, chunk), job.parts));
        let receipt = self.renewing(session, making).await?;
        let merged = Merged {
            inode,
            until,
            runs,
            receipt,
        };
        let action = Action::Merge { session, merged };
        self.propose(Version::default(), action).await.map(drop)
    }

    /// Has a chunk made of these parts, on all members of its group.
    pub(super) async fn make(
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
            let (service, map) = (Arc::clone(self), Arc::clone(map));
            copying.spawn(async move { service.confirm_copy(&map, disk, durable).await });
        }
        let mut words = vec![word];
        while let Some(word) = copying.join_next().await {
            let word = word.map_err(|error| Error::bug(format!("a task failed: {error}")))?;
            words.push(word?);
        }
        Ok(durable.receipt(words))
    }

    /// A member's word that it has copied a chunk, which may take longer than one request.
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
                    tokio::time::sleep(EVERY).await;
                }
                word => return word,
            }
        }
    }

    /// What lets a dataserver read the chunks of some parts: of each pool a range with all of them.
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
