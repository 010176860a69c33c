//! Garbage collection on one disk: deletes chunks that are pending delete, asks the metaservers
//! about chunks they may not know, empties the trash and compacts segments.
//!
//! A decision to delete a chunk is final (see the metaserver's garbage collection), so it does not
//! matter when it arrives or which leader sent it.

pub mod pending_delete;
mod schedule;

use self::schedule::{Group, Schedule, Step};
use crate::disk::{ChunkName, ChunkState, Disk};
use crate::metaservers::Metaservers;
use crate::node::Node;
use quarry_common::ids::{ChunkId, DiskId, Epoch, PoolId};
use quarry_common::limits::{CHUNK_LEN_MAX, GC_CHUNKS_MAX, kept_from_clients};
use quarry_common::map::pg_of;
use quarry_common::task;
use quarry_common::wire::meta::{MetaBody, MetaReply};
use quarry_common::worker::{Pace, Worker};
use quarry_common::{Code, Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// How often a disk polls for chunks that are ready to delete. Writers may be waiting for the space, so the disk polls
/// more often for a while after each deletion.
const DUE_EVERY: Duration = Duration::from_secs(2);
const BUSY_EVERY: Duration = Duration::from_millis(200);
const BUSY_FOR: Duration = Duration::from_secs(10);

/// How often a disk continues its scan, and expires its trash and compacts even if it has deleted nothing.
const EVERY: Duration = Duration::from_secs(5);

/// A disk's first pass begins within this time after startup, so that the cluster's disks do not
/// all begin at once.
const FIRST_WITHIN: Duration = Duration::from_secs(60);

/// Pages that a disk checks in a row: 2,000 chunks per second, which keeps a pass's load
/// negligible.
const PAGES_AT_ONCE: usize = 10;

/// The reply timeout. A request may need a write to the metaservers' log.
const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// Chunks with their pools.
type Chunks = Vec<(PoolId, ChunkId)>;

/// Runs garbage collection, trash expiry and compaction on one disk until cancelled. Disk operations in progress finish
/// before this returns. Trash expiry and compaction free space even while the metaservers are unreachable.
pub async fn run(
    node: Arc<Node>,
    disk: Disk,
    metaservers: Metaservers,
    every: Duration,
    cancel: CancellationToken,
) {
    let (id, pace) = (disk.identity().disk, Pace::Every(EVERY.min(every)));
    let tidying = node
        .workers
        .register_for_disk("trash and compaction", id, pace);
    let collecting =
        node.workers
            .register_for_disk("garbage collection", id, Pace::Every(DUE_EVERY.min(every)));
    let deleted = Notify::new();
    tokio::join!(
        tidy(&tidying, &deleted, disk.clone(), cancel.clone()),
        collect(
            &collecting,
            &deleted,
            node,
            disk,
            metaservers,
            every,
            cancel
        ),
    );
}

async fn tidy(worker: &Worker, deleted: &Notify, disk: Disk, cancel: CancellationToken) {
    loop {
        tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            () = deleted.notified() => {}
            () = worker.tick() => {}
        }
        if !disk.is_failed() {
            let cancel = cancel.clone();
            let work = move |disk: Disk| {
                disk.tidy()?;
                disk.compact_all(|| cancel.is_cancelled())
            };
            worker.step(blocking(&disk, work)).await;
        }
    }
}

async fn collect(
    worker: &Worker,
    deleted: &Notify,
    node: Arc<Node>,
    disk: Disk,
    metaservers: Metaservers,
    every: Duration,
    cancel: CancellationToken,
) {
    let first_at = Instant::now() + every.min(FIRST_WITHIN).mul_f64(rand::random());
    let mut collector = Collector {
        id: disk.identity().disk,
        node,
        disk,
        metaservers,
        schedule: Schedule::new(every, first_at),
        not_deleted: None,
        deleted_at: None,
        cancel: cancel.clone(),
    };
    let (mut pause, mut scanned_at) = (DUE_EVERY, Instant::now());
    while cancel
        .run_until_cancelled(tokio::time::sleep(pause.min(every)))
        .await
        .is_some()
    {
        let scans = scanned_at.elapsed() >= EVERY.min(every);
        if scans {
            scanned_at = Instant::now();
        }
        // A failed disk is read-only.
        if !collector.disk.is_failed() {
            worker.step(collector.round(scans)).await;
        }
        pause = DUE_EVERY;
        if collector
            .deleted_at
            .is_some_and(|at| at.elapsed() < BUSY_FOR)
        {
            pause = BUSY_EVERY;
            deleted.notify_one();
        }
    }
}

/// Runs `work` on a blocking thread. It runs to completion even if the future is dropped.
async fn blocking<T: Send + 'static>(
    disk: &Disk,
    work: impl FnOnce(Disk) -> Result<T> + Send + 'static,
) -> Result<T> {
    let disk = disk.clone();
    task::spawn_blocking(move || work(disk))
        .await
        .unwrap_or_else(|error| Err(Error::bug(format!("a disk task failed: {error}"))))
}

struct Collector {
    id: DiskId,
    node: Arc<Node>,
    disk: Disk,
    metaservers: Metaservers,
    schedule: Schedule,
    /// The first error from deleting a chunk in this round. It does not stop the deletion of other chunks.
    not_deleted: Option<Error>,
    /// When a due chunk was last deleted.
    deleted_at: Option<Instant>,
    cancel: CancellationToken,
}

impl Collector {
    /// Deletes the due chunks, and continues the scan if `scans`. A failure of one does not stop the other.
    async fn round(&mut self, scans: bool) -> Result<()> {
        let map = self.node.membership.map();
        self.metaservers.learn(&map.topology.metaservers);
        let deleted = self.delete_due().await;
        let asked = if scans { self.ask().await } else { Ok(()) };
        if asked.is_err() {
            self.schedule.handle_failed(Instant::now());
        }
        let not_deleted = self.not_deleted.take().map_or(Ok(()), Err);
        deleted.and(asked).and(not_deleted)
    }

    /// Deletes the chunks that are ready to delete, and reports them. A chunk that is not on the disk counts as
    /// deleted.
    async fn delete_due(&mut self) -> Result<()> {
        let mut from = None;
        loop {
            let disk = self.id;
            let (chunks, next) = self.call(MetaBody::Due { disk, from }).await?;
            if !chunks.is_empty() {
                let chunks = self.delete(chunks).await?;
                if !chunks.is_empty() {
                    self.deleted_at = Some(Instant::now());
                }
                // Report only after the moves to the trash, because the metaservers may then drop the pending deletes.
                self.call(MetaBody::Gone { disk, chunks }).await?;
            }
            from = next;
            if from.is_none() {
                return Ok(());
            }
        }
    }

    /// Continues the scan of the disk's chunks, if one is in progress or due.
    async fn ask(&mut self) -> Result<()> {
        let space = blocking(&self.disk, |disk| disk.space()).await?;
        if space.free < kept_from_clients(space.total) + u64::from(CHUNK_LEN_MAX) {
            self.schedule.handle_full(Instant::now());
        }
        for _ in 0..PAGES_AT_ONCE {
            match self.schedule.step(Instant::now()) {
                Step::Wait => return Ok(()),
                Step::Begin => {
                    let groups = self.groups().await?;
                    let is_known = groups.is_some();
                    self.schedule.handle_groups(groups, Instant::now());
                    if !is_known {
                        return Ok(());
                    }
                }
                Step::Ask { pool, pg, from } => {
                    let next = self.ask_page((pool, pg), from).await?;
                    self.schedule.handle_asked(next, Instant::now());
                }
            }
        }
        Ok(())
    }

    /// The groups of which the disk has chunks, by stored pool; `None` before the first map.
    async fn groups(&self) -> Result<Option<Vec<Group>>> {
        let map = self.node.membership.map();
        if map.epoch == Epoch::ZERO {
            return Ok(None);
        }
        blocking(&self.disk, move |disk| {
            let mut all = Vec::new();
            for pool in disk.pools()? {
                let chunk = ChunkId(0);
                // A restore of the metadata can take a pool out of the map.
                let known = map.pool(ChunkName { pool, chunk }.cluster_pool());
                let pg_count = known.map_or(1, |known| known.pg_count);
                // A bad replica may exist only as a quarantine marker.
                let bad = disk.bad_copies().into_iter();
                let bad = bad.filter(|name| name.pool == pool);
                let mut groups = BTreeSet::from_iter(disk.groups(pool, pg_count)?);
                groups.extend(bad.map(|name| pg_of(name.chunk, pg_count)));
                all.extend(groups.into_iter().map(|pg| (pool, (pg, pg_count))));
            }
            Ok(Some(all))
        })
        .await
    }

    /// Reports one page of a group's chunks to the metaservers, and deletes those that they name in the reply. Returns
    /// the start of the next page.
    async fn ask_page(
        &mut self,
        (pool, pg): Group,
        from: Option<ChunkId>,
    ) -> Result<Option<ChunkId>> {
        let page = blocking(&self.disk, move |disk| {
            disk.group(pool, pg, from, GC_CHUNKS_MAX)
        })
        .await?;
        let complete = |state| match state {
            ChunkState::Open => false,
            ChunkState::Sealed | ChunkState::SetAside => true,
        };
        let chunks: Chunks = page
            .chunks
            .iter()
            .filter(|(_, info)| complete(info.state))
            .map(|&(chunk, _)| (ChunkName { pool, chunk }.cluster_pool(), chunk))
            .collect();
        if !chunks.is_empty() {
            let disk = self.id;
            let (unwanted, _) = self.call(MetaBody::Has { disk, chunks }).await?;
            self.delete(unwanted).await?;
        }
        Ok(page.next)
    }

    /// Moves chunks and all their fragments to the trash, and returns those that are no longer on the disk. A chunk
    /// that is being written or replaced, or cannot be moved, is left for a later round.
    async fn delete(&mut self, chunks: Chunks) -> Result<Chunks> {
        let id = self.id;
        // Record the pending deletes first, or repair could fetch a deleted chunk from a disk that still has it.
        self.node.doomed.note(&chunks);
        let map = self.node.membership.map();
        let deleting = blocking(&self.disk, move |disk| {
            let mut stored_pools = BTreeMap::new();
            for pool in BTreeSet::from_iter(chunks.iter().map(|(pool, _)| *pool)) {
                stored_pools.insert(pool, disk.stored_pools(&map, pool)?);
            }
            let (mut gone, mut failed) = (Chunks::new(), None);
            let mut deleted = 0;
            for (pool, chunk) in chunks {
                let delete = |was_here: bool, stored: &PoolId| -> Result<bool> {
                    Ok(disk.delete(*stored, chunk, || true)? || was_here)
                };
                match stored_pools[&pool].iter().try_fold(false, delete) {
                    Ok(was_here) => deleted += u64::from(was_here),
                    Err(error) if error.code == Code::Busy => continue,
                    Err(error) => {
                        failed.get_or_insert(error);
                        continue;
                    }
                }
                gone.push((pool, chunk));
            }
            if deleted > 0 {
                tracing::info!("deleted {deleted} chunks from disk {id}");
            }
            Ok((gone, failed))
        });
        let (gone, failed) = deleting.await?;
        self.not_deleted = self.not_deleted.take().or(failed);
        Ok(gone)
    }

    /// Sends a request to the leader.
    async fn call(&mut self, body: MetaBody) -> Result<(Chunks, Option<(PoolId, ChunkId)>)> {
        let asking = self.metaservers.call(body, ANSWER_WAIT);
        let stopping = || Err(Error::new(Code::Stopping, "the dataserver is stopping"));
        let answer = self.cancel.run_until_cancelled(asking).await;
        match answer.unwrap_or_else(stopping)? {
            MetaReply::Due { chunks, next } => Ok((chunks, next)),
            MetaReply::Noted => Ok((Chunks::new(), None)),
            _ => Err(Error::malformed("unexpected reply type")),
        }
    }
}
