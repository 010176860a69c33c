//! Deletes the chunks that overwrites and merges have replaced, and applies backpressure while that lags behind.

use super::backlog::chunk_len;
use super::{Chunks, ledger};
use crate::serve::ShardService;
use quarry_common::Result;
use quarry_common::ids::{ChunkId, DiskId, InodeId, PoolId};
use quarry_common::limits::GC_CHUNKS_MAX;
use quarry_common::wire::Revision;
use quarry_common::wire::meta::Op;
use quarry_metaserver_state::contents::extents::Overwritten;
use quarry_metaserver_state::contents::gc::{self, ChunkStatus};
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::data_records::DoomedRecord;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::sessions::session::OpenRanges;
use quarry_metaserver_store::{Family, blocking};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The longest delay of one commit. It is below the clients' timeout per attempt, so backpressure causes no errors.
const DELAY_MAX: Duration = Duration::from_secs(3);

/// How often a delayed commit and a collection check for progress.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// A collection gives up after this long without progress. Every live session has sent its marks by then.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// A disk asks often for this long after an expedited deletion, because more are likely to follow.
const URGENT_FOR: Duration = Duration::from_secs(10);

/// Replaced chunks that are still on disk.
#[derive(Default)]
struct Garbage {
    chunks: Vec<(PoolId, ChunkId)>,
    len: u64,
    /// The chunks that can be marked for deletion now.
    unmarked: Vec<(PoolId, ChunkId)>,
}

impl ShardService {
    /// Records a client's read. Before revision 3, clients cannot always follow data whose chunk has been deleted.
    pub(in crate::serve) fn note_reader(&self, revision: Revision) {
        if revision < Revision::V3 {
            self.reclaim_state().older_reader_at = Some(Instant::now());
        }
    }

    /// Whether replaced chunks must stay for now: after a restore, or for an older client while there is space.
    fn keeps_replaced(&self) -> Result<bool> {
        let read_at = self.reclaim_state().older_reader_at;
        let may_be_read = read_at.is_some_and(|at| at.elapsed() < self.settings.doom_grace);
        Ok((may_be_read && self.pressure().is_none()) || self.is_held()?)
    }

    /// Returns what `op` overwrites, after a delay if it adds to a file with too much dead space.
    pub(in crate::serve) async fn admit_overwrites(&self, op: &Op) -> Result<Vec<Overwritten>> {
        let all = Overwritten::by(&*self.kv, op)?;
        if all.is_empty() || self.keeps_replaced()? {
            return Ok(Vec::new());
        }
        if op.receipts().next().is_none() || !self.must_wait(&all) {
            return Ok(all);
        }
        let begun = Instant::now();
        while self.must_wait(&all) && begun.elapsed() < DELAY_MAX {
            tokio::time::sleep(POLL_EVERY).await;
        }
        // Merges have moved the data meanwhile.
        Overwritten::by(&*self.kv, op)
    }

    fn must_wait(&self, all: &[Overwritten]) -> bool {
        let state = self.reclaim_state();
        all.iter().any(|old| state.ledger.must_wait(old.inode))
    }

    /// Records the result of [`ShardService::admit_overwrites`], once the operation has succeeded.
    pub(in crate::serve) fn handle_overwritten(&self, all: Vec<Overwritten>) {
        for old in all {
            let step = self.reclaim_step(old.live);
            self.reclaim_state()
                .ledger
                .handle_overwritten(old, step, Instant::now());
        }
    }

    /// The replaced bytes after which a file with `live` bytes is reclaimed.
    pub(in crate::serve::workers) fn reclaim_step(&self, live: u64) -> u64 {
        ledger::step(live, self.pressure().is_some())
    }

    /// Deletes a file's replaced chunks without a grace period, and waits until nearly all are gone.
    pub(in crate::serve::workers) async fn collect_replaced(&self, inode: InodeId) -> Result<()> {
        let Some((step, chunks)) = self.reclaim_state().ledger.take_chunks(inode) else {
            return Ok(());
        };
        let mut left = Vec::from_iter(chunks);
        let mut progress_at = Instant::now();
        while progress_at.elapsed() < STALL_TIMEOUT && !self.keeps_replaced()? {
            let begun = Instant::now();
            let mut garbage = blocking(|| self.expedite(&left))?;
            let pause = POLL_EVERY.max(begun.elapsed() * 4);
            let mut retained = Chunks::new();
            for some in garbage.unmarked.chunks(GC_CHUNKS_MAX) {
                retained.extend(self.doom(some.to_vec()).await?);
            }
            // Further overwrites release these, so the next collection tries again.
            garbage.chunks.retain(|chunk| !retained.contains(chunk));
            self.reclaim_state().ledger.defer(inode, retained);
            if garbage.chunks.len() < left.len() {
                progress_at = Instant::now();
            }
            left = garbage.chunks;
            // The writer's latest chunks may stay open for a while.
            if garbage.unmarked.is_empty() && garbage.len <= step / 4 && left.len() <= GC_CHUNKS_MAX
            {
                self.reclaim_state().ledger.list(inode, left);
                break;
            }
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }

    /// Finds the garbage among `chunks`, and queues its pending deletes for their disks.
    fn expedite(&self, chunks: &[(PoolId, ChunkId)]) -> Result<Garbage> {
        let view = self.kv.view();
        let map = self.map();
        let open = OpenRanges::of(&*view);
        let mut garbage = Garbage::default();
        for &(pool, chunk) in chunks {
            let len = chunk_len(&*view, (pool, chunk))?;
            match (gc::chunk_status(&map.topology, &open, pool, chunk)?, len) {
                (ChunkStatus::Doomed, _) => {
                    let mut state = self.reclaim_state();
                    for disk in map.locate(pool, chunk)?.1.chain() {
                        state.expedited_at.insert(disk, Instant::now());
                        state
                            .expedited
                            .entry(disk)
                            .or_default()
                            .insert((pool, chunk));
                    }
                }
                (ChunkStatus::Referenced | ChunkStatus::NotGivenOut, _) | (_, None) => continue,
                (ChunkStatus::Nobodys, _) => garbage.unmarked.push((pool, chunk)),
                (ChunkStatus::Open, _) => {}
            }
            garbage.chunks.push((pool, chunk));
            garbage.len += len.unwrap_or(0);
        }
        Ok(garbage)
    }

    /// The disks that have had expedited deletions lately.
    pub(in crate::serve::workers) fn expedited_disks(&self) -> BTreeSet<DiskId> {
        let mut state = self.reclaim_state();
        state.expedited_at.retain(|_, at| at.elapsed() < URGENT_FOR);
        state.expedited_at.keys().copied().collect()
    }

    /// Fills up a disk's page of due chunks from its queue. Only the state says whether a chunk may be deleted.
    pub(in crate::serve::workers) fn add_expedited(
        &self,
        disk: DiskId,
        page: &mut Vec<(PoolId, ChunkId)>,
    ) -> Result<()> {
        let next = || self.reclaim_state().expedited.get_mut(&disk)?.pop_first();
        while page.len() < GC_CHUNKS_MAX
            && let Some((pool, chunk)) = next()
        {
            let record: Option<DoomedRecord> =
                load(&*self.kv, Family::Doomed, &keys::doomed(pool, chunk))?;
            if record.is_some_and(|record| !record.gone_from.contains(&disk))
                && !page.contains(&(pool, chunk))
            {
                page.push((pool, chunk));
            }
        }
        Ok(())
    }
}
