//! Merges one file from its start to its end, in batches of concurrent merges.

use super::{LEDGER_EVERY, Merger, joined, pacing};
use quarry_common::Result;
use quarry_common::ids::{InodeId, Version};
use quarry_common::sync::lock;
use quarry_common::wire::meta::usage::scale;
use quarry_metaserver_state::contents::extents::{Job, QUIET, Urgency, plan};
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::records::InodeRecord;
use quarry_metaserver_store::{Family, blocking};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// A listed file begins no further batch after this long, so that the next files get their turn.
const TURN: Duration = Duration::from_secs(10);

/// The length of a pause, as a multiple of the work that preceded it, and its limit.
const PAUSE: u32 = 2;
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The exclusive right to merge a file and to collect its chunks, so that a collection never deletes a merge's source.
pub(super) struct FileMerge {
    merger: Arc<Merger>,
    inode: InodeId,
    /// Where the next batch begins.
    offset: u64,
}

struct Batch {
    file: InodeRecord,
    jobs: Vec<Job>,
    /// Whether a skipped window needs merging once it is quiet.
    later: bool,
}

impl Drop for FileMerge {
    fn drop(&mut self) {
        lock(&self.merger.claimed).remove(&self.inode);
    }
}

impl FileMerge {
    /// Returns `None` if the file is being merged already.
    pub fn claim(merger: &Arc<Merger>, inode: InodeId) -> Option<FileMerge> {
        let is_new = lock(&merger.claimed).insert(inode);
        is_new.then(|| FileMerge {
            merger: Arc::clone(merger),
            inode,
            offset: 0,
        })
    }

    /// Merges for one turn, within the disks' budgets. Returns the file's data version if it needs no merging, now or later.
    pub async fn defragment(mut self) -> Result<Option<(InodeId, Version)>> {
        self.offset = lock(&self.merger.resume_at)
            .remove(&self.inode)
            .unwrap_or(0);
        let turn_ends = Instant::now() + TURN;
        loop {
            let begun = Instant::now();
            let is_first = self.offset == 0;
            let Some(mut batch) = blocking(|| self.next_batch(Urgency::Background))? else {
                return Ok(None);
            };
            // No disk's budget covers the scan, and a long file stays listed while it is written.
            self.pause_after(begun).await;
            if batch.jobs.is_empty() {
                let is_whole = is_first && !batch.later;
                return Ok(is_whole.then_some((self.inode, batch.file.data_version)));
            }
            batch.jobs = batch.jobs.into_iter().flat_map(pacing::split).collect();
            self.run(batch, Urgency::Background).await?;
            if self.due_debt().is_some() {
                return Ok(None);
            }
            if Instant::now() >= turn_ends {
                lock(&self.merger.resume_at).insert(self.inode, self.offset);
                return Ok(None);
            }
        }
    }

    /// Frees the file's dead space without pauses.
    pub async fn reclaim(mut self) -> Result<()> {
        let mut debt = self.due_debt().unwrap_or(0);
        let merged = self.rewrite_dead_chunks(&mut debt).await;
        let collected = self.merger.service.collect_replaced(self.inode).await;
        // Also after a failure: writers must not wait for merges that cannot succeed.
        self.settle(debt);
        merged.and(collected)
    }

    /// Settles `debt` in proportion to its progress, so that the writers of a large file do not wait for the end.
    async fn rewrite_dead_chunks(&mut self, debt: &mut u64) -> Result<()> {
        let total = *debt;
        while total > 0
            && let Some(batch) = blocking(|| self.next_batch(Urgency::Immediate))?
            && !batch.jobs.is_empty()
        {
            let size = batch.file.size;
            self.run(batch, Urgency::Immediate).await?;
            let left = scale(total, size.saturating_sub(self.offset), size).min(*debt);
            self.settle(*debt - left);
            *debt = left;
        }
        Ok(())
    }

    fn due_debt(&self) -> Option<u64> {
        self.merger
            .service
            .reclaim_state()
            .ledger
            .due_debt(self.inode)
    }

    fn settle(&self, len: u64) {
        self.merger
            .service
            .reclaim_state()
            .ledger
            .settle(self.inode, len);
    }

    /// Pauses in proportion to the work since `begun`, unless the file needs reclaiming.
    async fn pause_after(&self, begun: Instant) {
        let until = Instant::now() + (begun.elapsed() * PAUSE).min(PAUSE_MAX);
        while self.due_debt().is_none()
            && let Some(left) = until.checked_duration_since(Instant::now())
        {
            tokio::time::sleep(left.min(LEDGER_EVERY)).await;
        }
    }

    /// Plans the next merges. Their copies take space until the next collection, so a batch ends after one step.
    fn next_batch(&mut self, urgency: Urgency) -> Result<Option<Batch>> {
        let service = &self.merger.service;
        let view = service.kv.view();
        let file: Option<InodeRecord> = load(&*view, Family::Inodes, &keys::inode(self.inode))?;
        let Some(file) = file.filter(|file| file.links > 0) else {
            return Ok(None);
        };
        // Versions may be ahead of the clock, so derive the present from the versions that are old enough.
        let quiet = service.clock.version_before(Duration::from_micros(QUIET));
        let now = Version(quiet.0.saturating_add(QUIET).saturating_sub(1));
        let mut jobs = Vec::new();
        let mut later = false;
        let mut len = 0;
        while jobs.len() < self.merger.width() && len < service.reclaim_step(file.stored) {
            let found = plan(&*view, self.inode, &file, self.offset, now, urgency)?;
            self.offset = found.next;
            later |= found.later;
            if found.jobs.is_empty() {
                break;
            }
            let runs = found.jobs.iter().flat_map(|job| &job.runs);
            len += runs.map(|run| run.len()).sum::<u64>();
            jobs.extend(found.jobs);
        }
        Ok(Some(Batch { file, jobs, later }))
    }

    /// Runs the merges of a batch, and then collects the file's garbage if there is enough.
    async fn run(&self, batch: Batch, urgency: Urgency) -> Result<()> {
        let inode = self.inode;
        let live = batch.file.stored;
        let mut running = JoinSet::new();
        for job in batch.jobs {
            let merger = Arc::clone(&self.merger);
            running.spawn(async move {
                let _slot = match urgency {
                    Urgency::Immediate => merger.slots.acquire().await,
                    Urgency::Background => tokio::select! {
                        biased;
                        superseded = merger.service.until_superseded(inode) => return superseded,
                        slot = merger.paced_slots.acquire() => slot,
                    },
                };
                merger.service.merge_job(inode, live, job, urgency).await
            });
        }
        let mut outcome = Ok(());
        while let Some(done) = running.join_next().await {
            outcome = outcome.and(joined(done));
        }
        let service = &self.merger.service;
        if service.reclaim_state().ledger.needs_collection(inode) {
            service.collect_replaced(inode).await?;
        }
        outcome.map_err(|error| error.context(format!("inode {inode}")))
    }
}
