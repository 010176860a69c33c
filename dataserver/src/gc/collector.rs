//! The loop that deletes a disk's garbage and reports its replicas.
//!
//! It does one after the other, so a replica cannot be deleted and copied again while its confirmation is in flight.

use super::due::{self, Trigger};
use super::schedule::Schedule;
use super::unconfirmed::Reporter;
use super::{Chunks, Context, EVERY, full_scan};
use crate::disk::{ChunkName, Disk};
use quarry_common::ids::PoolId;
use quarry_common::limits::{CHUNK_LEN_MAX, kept_from_clients};
use quarry_common::map::ClusterMap;
use quarry_common::sync::lock;
use quarry_common::worker::Worker;
use quarry_common::{Code, Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// For this long after a deletion, every round is followed by trash expiry and compaction.
const BUSY_FOR: Duration = Duration::from_secs(10);

/// A disk's first report begins within this time after startup, so that the cluster's disks do not all begin at once.
const FIRST_WITHIN: Duration = Duration::from_secs(60);

/// The minimum interval between flushes of the index. A crash repeats the reports and comparisons since the last one.
const SAVE_EVERY: Duration = Duration::from_secs(60);

pub(super) struct Collector<'a> {
    context: &'a Context,
    deleter: Deleter<'a>,
    reporter: Reporter,
    full_scans: Schedule,
    deleted_at: Option<Instant>,
    checked_at: Instant,
    saved_at: Option<Instant>,
}

impl Collector<'_> {
    pub(super) fn new(context: &Context) -> Collector<'_> {
        let now = Instant::now();
        let every = context.every;
        let first_at = now + every.min(FIRST_WITHIN).mul_f64(rand::random());
        Collector {
            context,
            deleter: Deleter {
                context,
                failure: Mutex::default(),
            },
            reporter: Reporter::new(first_at),
            full_scans: Schedule::new(every, first_at),
            deleted_at: None,
            checked_at: now,
            saved_at: None,
        }
    }

    /// Runs until cancelled, and notifies `deleted` while there may be space to reclaim.
    pub(super) async fn run(mut self, worker: &Worker, deleted: &Notify) {
        let context = self.context;
        let start = async {
            self.follow_level().await?;
            context
                .blocking(|disk| disk.tracking().replay_journal())
                .await
        };
        worker.step(start).await;
        let mut trigger = Trigger::new(&context.node, context.disk.identity().disk, context.every);
        let mut is_busy = false;
        while let Some(is_due) = context
            .cancel
            .run_until_cancelled(trigger.wait(is_busy))
            .await
        {
            // A failed disk is read-only.
            if !context.disk.is_failed() {
                worker.step(self.round(is_due)).await;
            }
            is_busy = self.deleted_at.is_some_and(|at| at.elapsed() < BUSY_FOR);
            if is_busy {
                deleted.notify_one();
            }
        }
    }

    /// Tracks replicas only at feature level 4, because below it an older release may write to the disk. Only a restore
    /// lowers the level, and that also outdates all comparisons.
    async fn follow_level(&self) -> Result<()> {
        let context = self.context;
        let on = self.context.node.notices.is_enabled();
        if context.disk.tracking().is_on() == on {
            return Ok(());
        }
        context
            .blocking(move |disk| disk.tracking().switch(on))
            .await
    }

    /// Deletes the due chunks, and continues to report replicas. A failure of one does not stop the other.
    async fn round(&mut self, is_due: bool) -> Result<()> {
        let Context {
            node,
            disk,
            metaservers,
            cancel,
            ..
        } = self.context;
        let mut deleted = Ok(false);
        if is_due {
            metaservers.learn(&node.membership.map().topology.metaservers);
            let delete = |chunks| self.deleter.delete(chunks);
            deleted = due::drain(metaservers, disk.identity().disk, cancel, delete).await;
        }
        if deleted == Ok(true) {
            self.deleted_at = Some(Instant::now());
        }
        let reported = self.report().await;
        let not_deleted = lock(&self.deleter.failure).take().map_or(Ok(()), Err);
        deleted.and(reported).and(not_deleted)
    }

    async fn report(&mut self) -> Result<()> {
        let context = self.context;
        if self.checked_at.elapsed() < EVERY.min(context.every) && !self.reporter.is_running() {
            return Ok(());
        }
        self.checked_at = Instant::now();
        self.follow_level().await?;
        let space = context.blocking(|disk| disk.space()).await?;
        if space.free < kept_from_clients(space.total) + u64::from(CHUNK_LEN_MAX) {
            self.full_scans.handle_full(Instant::now());
            self.reporter.handle_full(Instant::now());
        }
        if !context.disk.tracking().is_on() {
            let scanned = full_scan::advance(context, &self.deleter, &mut self.full_scans).await;
            return scanned.inspect_err(|_| self.full_scans.handle_failed(Instant::now()));
        }
        self.reporter.advance(context, &self.deleter).await?;
        // A flush needs space.
        if self
            .saved_at
            .is_none_or(|at| at.elapsed() >= SAVE_EVERY.min(context.every))
            && space.free >= u64::from(CHUNK_LEN_MAX)
        {
            let shared = context.node.comparisons.of(&context.disk);
            let is_unsaved = std::mem::take(&mut shared.lock().await.is_unsaved);
            if is_unsaved || self.deleted_at > self.saved_at {
                self.saved_at = Some(Instant::now());
                context.blocking(|disk| disk.tracking().save()).await?;
            }
        }
        Ok(())
    }
}

/// Deletes chunks on the leader's orders.
pub(super) struct Deleter<'a> {
    context: &'a Context,
    /// The first error from deleting a chunk in this round. It does not stop the deletion of other chunks.
    failure: Mutex<Option<Error>>,
}

impl Deleter<'_> {
    /// Moves chunks and all their fragments to the trash, and returns those that are no longer on the disk. A chunk
    /// that is being written or replaced, or cannot be moved, is left for a later round.
    pub(super) async fn delete(&self, chunks: Chunks) -> Result<Chunks> {
        // Record the pending deletes first, or repair could fetch a deleted chunk from a disk that still has it.
        self.context.node.doomed.note(&chunks);
        let map = self.context.node.membership.map();
        let (gone, failed) = self
            .context
            .blocking(move |disk| delete(&disk, &map, chunks))
            .await?;
        if let Some(error) = failed {
            lock(&self.failure).get_or_insert(error);
        }
        Ok(gone)
    }
}

/// Returns the chunks that are gone, and the first error for another one. Blocks.
fn delete(disk: &Disk, map: &ClusterMap, chunks: Chunks) -> Result<(Chunks, Option<Error>)> {
    let mut stored_pools = BTreeMap::new();
    for pool in BTreeSet::from_iter(chunks.iter().map(|(pool, _)| *pool)) {
        stored_pools.insert(pool, disk.stored_pools(map, pool)?);
    }
    let mut gone = Chunks::new();
    let mut deleted = Vec::new();
    let mut failed = None;
    for (pool, chunk) in chunks {
        let delete = |&pool: &PoolId| -> Result<()> {
            if disk.delete(pool, chunk, || true)? {
                deleted.push(ChunkName { pool, chunk });
            }
            Ok(())
        };
        match stored_pools[&pool].iter().try_for_each(delete) {
            Ok(()) => gone.push((pool, chunk)),
            Err(error) if error.code == Code::Busy => {}
            Err(error) => failed = failed.or(Some(error)),
        }
    }
    if !deleted.is_empty() {
        tracing::info!(
            "deleted {} chunks from disk {}",
            deleted.len(),
            disk.identity().disk
        );
        // A full disk must still delete. If it also crashes, the rotating comparison finds the chunks.
        if disk.tracking().is_on()
            && let Err(error) = disk.tracking().journal_deleted(&deleted)
        {
            tracing::debug!("cannot journal the deletions: {error}");
        }
    }
    Ok((gone, failed))
}
