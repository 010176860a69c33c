//! Scrubs one disk, step by step, and stores its progress.

use super::cursor::{Cursor, Tally};
use super::inventory::{Inventory, PENDING_MAX, check_backlog};
use super::orders::Orders;
use super::pace::{Activity, Limits, Pacer};
use crate::disk::{ChunkName, DeviceReader, Disk, Findings, SegmentId};
use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::repair::fragments::stored_pools;
use quarry_common::ids::{DiskId, PoolId};
use quarry_common::task;
use quarry_common::wire::meta::scrub::{SLICES, ScrubReport};
use quarry_common::worker::{Pace, Progress, Unit, Worker};
use quarry_common::{Code, Error, Result};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// The interval at which progress is stored during a pass. A crash repeats this much of it.
const SAVE_EVERY: Duration = Duration::from_secs(2);

/// The delay after a failed step.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The niceness of the reading thread. Linux also derives the thread's IO priority from it.
const NICENESS: i32 = 5;

struct Scrubber {
    node: Arc<Node>,
    disk: Disk,
    id: DiskId,
    metaservers: Metaservers,
    stop: CancellationToken,
    activity: Activity,
    /// The cursor as last saved on the disk, and when it was saved.
    saved: Option<Cursor>,
    saved_at: Instant,
}

/// Scrubs a disk until `stop`. It must not be dropped earlier: it waits for its thread, which keeps the disk open.
pub async fn run(node: Arc<Node>, disk: Disk, metaservers: Metaservers, stop: CancellationToken) {
    let id = disk.identity().disk;
    let worker = node.workers.register_for_disk("scrub", id, Pace::OnDemand);
    let loading = disk.clone();
    let load = task::spawn_blocking(move || loading.load_scrub_progress::<Cursor>());
    let saved = load.await.ok().flatten().filter(Cursor::is_valid);
    for &(pool, chunk) in saved.iter().flat_map(|cursor| &cursor.unrepaired) {
        node.backlog.add(id, ChunkName { pool, chunk });
    }
    let mut scrubber = Scrubber {
        node,
        disk,
        id,
        metaservers,
        stop,
        activity: Activity::new(),
        saved,
        saved_at: Instant::now(),
    };
    scrubber.work(&worker).await;
}

impl Scrubber {
    async fn work(&mut self, worker: &Worker) {
        let mut changes = self.node.scrub.subscribe();
        let stop = self.stop.clone();
        let mut cursor = self.saved.clone();
        while !stop.is_cancelled() {
            let orders = changes.borrow_and_update().clone();
            let has_more = match orders {
                Some(orders) => {
                    let cursor = cursor.get_or_insert_with(|| Cursor::new(orders.now()));
                    let has_more = self.round(cursor, &orders, worker).await;
                    self.verify_recovered(&orders).await || has_more
                }
                None => {
                    // Nothing is scrubbed yet, but the leader still learns of bad replicas.
                    let disk = self.id;
                    let nothing = ScrubReport::default();
                    if cursor.is_none() {
                        self.node.scrub.publish(ScrubReport { disk, ..nothing });
                    }
                    false
                }
            };
            if !has_more {
                stop.run_until_cancelled(changes.changed()).await;
            }
        }
        if let Some(cursor) = &mut cursor {
            self.save(cursor).await;
        }
    }

    /// Verifies a chunk that the last crash may have torn, and returns whether there was one. Such damage says nothing
    /// about the device, so it does not count as a finding.
    async fn verify_recovered(&mut self, orders: &Orders) -> bool {
        let Some(name) = self.disk.take_unverified() else {
            return false;
        };
        let limits = Limits::new(0, orders.interval());
        let read = self
            .read(vec![name], Vec::new(), limits, &mut Tally::default())
            .await;
        if let Err(error) = read
            && !self.stop.is_cancelled()
        {
            tracing::warn!("cannot verify {name}: {error}");
        }
        true
    }

    /// Does a step if one is due. Returns whether to go on without waiting for new orders.
    async fn round(&mut self, cursor: &mut Cursor, orders: &Orders, worker: &Worker) -> bool {
        if cursor.follow(orders.request(self.id), orders.now()) {
            tracing::info!("disk {} begins a requested scrub", self.id);
            self.node.backlog.retry_all(self.id);
            self.publish(cursor, orders, worker, None);
        }
        self.activity.is_busy(&self.node);
        let Some(due) = cursor.due(orders.now(), orders.interval()) else {
            self.publish(cursor, orders, worker, None);
            self.save(cursor).await;
            return false;
        };
        let begun = orders.now();
        let was_running = cursor.is_running();
        let mut tally = Tally::default();
        let mut failure = None;
        let step = async {
            let stepped = self.step(due, orders, &mut tally).await;
            failure = stepped.as_ref().err().map(|error| error.text.clone());
            match stepped {
                Err(_) if self.stop.is_cancelled() => Ok(None),
                stepped => stepped.map(Some),
            }
        };
        let last = worker.step(Box::pin(step)).await.flatten();
        cursor.count(tally, orders.now());
        if let Some(last) = last {
            cursor.advance(last, begun);
        }
        if was_running && !cursor.is_running() {
            tracing::info!("disk {} has finished the requested scrub", self.id);
            // The scrub skips replicas that others have quarantined, and repair may not have listed them yet.
            for name in self.disk.bad_copies() {
                self.node.backlog.add(self.id, name);
            }
            // Before the report, so that a crash cannot repeat a scrub that was shown as finished.
            self.save(cursor).await;
        }
        self.publish(cursor, orders, worker, failure);
        if self.saved_at.elapsed() >= SAVE_EVERY {
            self.save(cursor).await;
        }
        if last.is_none() {
            let pause = tokio::time::sleep(AGAIN_AFTER);
            self.stop.run_until_cancelled(pause).await;
        }
        true
    }

    /// Verifies the first batch of the orders that are due, and returns its last order.
    async fn step(
        &mut self,
        due: RangeInclusive<u64>,
        orders: &Orders,
        tally: &mut Tally,
    ) -> Result<u64> {
        check_backlog(&self.node, self.id)?;
        let map = self.node.membership.map();
        let pools = stored_pools(&map).into_iter();
        let pools: Vec<PoolId> = pools.map(|(pool, _)| pool).collect();
        if pools.is_empty() {
            return Err(Error::new(Code::NotYet, "waiting for the cluster map"));
        }
        let first = *due.start();
        let select = move |disk: &Disk| Ok((disk.scrub_batch(&pools, due)?, disk.scrub_len()));
        let (batch, disk_len) = self.node.turns.take(&self.disk, select).await?;
        let inventory = Inventory {
            node: &self.node,
            disk: &self.disk,
            metaservers: &self.metaservers,
            batch: &batch,
        };
        let comparing = inventory.compare(first, &mut tally.found);
        let compared = self.stop.run_until_cancelled(comparing).await;
        compared
            .unwrap_or_else(|| Err(Error::new(Code::Stopping, "this dataserver is stopping")))?;
        let last = batch.last;
        let limits = Limits::new(disk_len, orders.interval());
        self.read(batch.files().collect(), batch.segments, limits, tally)
            .await?;
        Ok(last)
    }

    /// Reads chunk files and segments on a thread of low priority.
    async fn read(
        &mut self,
        files: Vec<ChunkName>,
        segments: Vec<SegmentId>,
        limits: Limits,
        tally: &mut Tally,
    ) -> Result<()> {
        let node = Arc::clone(&self.node);
        let disk = self.disk.clone();
        let stop = self.stop.clone();
        let mut activity = self.activity;
        let mut counted = *tally;
        let (reply, answer) = oneshot::channel();
        let work = move || {
            let _best_effort = rustix::process::nice(NICENESS);
            let pacer = Pacer {
                node: &node,
                activity: &mut activity,
                limits,
                stop: &stop,
            };
            let result = verify(&disk, files, segments, pacer, &mut counted);
            // Before the reply, after which the dataserver may close the disk.
            drop((node, disk));
            reply.send((result, activity, counted)).ok();
        };
        let thread = std::thread::Builder::new().name("scrub".into()).spawn(work);
        thread.map_err(|error| {
            Error::new(Code::Overloaded, format!("cannot start a thread: {error}"))
        })?;
        let result;
        (result, self.activity, *tally) = answer
            .await
            .map_err(|_| Error::bug("the scrub thread panicked"))?;
        result
    }

    fn publish(&self, cursor: &Cursor, orders: &Orders, worker: &Worker, error: Option<String>) {
        let report = ScrubReport {
            disk: self.id,
            error,
            ..cursor.report(orders.now(), orders.interval())
        };
        let run = report.run.filter(|run| run.slices_left > 0);
        worker.set_progress(run.map(|run| Progress {
            done: SLICES.saturating_sub(run.slices_left).into(),
            total: Some(SLICES.into()),
            unit: Unit::Items,
        }));
        self.node.scrub.publish(report);
    }

    /// Stores the cursor if it has changed. A failure only means that a restart repeats some work.
    async fn save(&mut self, cursor: &mut Cursor) {
        let bad = self.node.backlog.bad(self.id).into_iter();
        let bad = bad.take(2 * PENDING_MAX as usize);
        cursor.unrepaired = bad.map(|name| (name.pool, name.chunk)).collect();
        if self.saved.as_ref() == Some(&*cursor) {
            return;
        }
        let copy = cursor.clone();
        let save = move |disk: &Disk| disk.save_scrub_progress(&copy);
        if let Err(error) = self.node.turns.take(&self.disk, save).await {
            tracing::warn!(
                "cannot store the scrub progress of disk {}: {error}",
                self.id
            );
        }
        (self.saved, self.saved_at) = (Some(cursor.clone()), Instant::now());
    }
}

/// Verifies chunk files and segments, and hands each bad replica to repair. Blocks.
fn verify(
    disk: &Disk,
    files: Vec<ChunkName>,
    segments: Vec<SegmentId>,
    mut pacer: Pacer<'_>,
    tally: &mut Tally,
) -> Result<()> {
    let node = pacer.node;
    let mut reader = DeviceReader::new(|len, took| {
        tally.bytes += len;
        pacer.pause(len, took)
    });
    let mut findings = Findings::default();
    let mut report = |findings: &mut Findings| {
        tally.chunks += std::mem::take(&mut findings.chunks);
        for name in findings.bad.drain(..) {
            tally.found += 1;
            node.backlog.add(disk.identity().disk, name);
        }
    };
    for name in files {
        let result = disk.scrub_chunk(name, &mut reader, &mut findings);
        report(&mut findings);
        result?;
    }
    for segment in segments {
        let result = disk.scrub_segment(segment, &mut reader, &mut findings);
        report(&mut findings);
        result?;
    }
    Ok(())
}
