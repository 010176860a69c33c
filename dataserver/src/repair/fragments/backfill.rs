//! Backfills the positions that a disk has taken in the placement groups of erasure pools.
//!
//! The metaservers' list of a group is complete. A conversion commits only with the signature of every member at the
//! group's current epoch, so a chunk that is committed after the listing has its fragment on this disk already.

use super::rebuild::restore;
use super::schedule::{Job, Schedule};
use super::{ExpectedFragment, list_records};
use crate::disk::Disk;
use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::repair::fetch::{Outcome, is_held};
use crate::repair::moves::{self, BackfillWorker};
use crate::repair::worker::report;
use quarry_common::Result;
use quarry_common::map::backfill::predecessor;
use quarry_common::map::pg_of;
use quarry_common::wire::meta::Complete;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{AbortHandle, JoinSet};

/// An attempt at a group ends after this many failures in a row. A single chunk does not hold up the others.
const FAILURES_MAX: usize = 8;

/// How often postponed groups and the disks that are down are checked.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Backfills the positions of a disk until it is dropped. Cancel-safe: a partial fragment is discarded.
pub async fn run(node: Arc<Node>, disk: Disk, metaservers: Metaservers) {
    let id = disk.identity().disk;
    let mut schedule = Schedule::default();
    let mut changes = node.membership.changes();
    let mut tasks: JoinSet<Result<()>> = JoinSet::new();
    let mut running: BTreeMap<Job, AbortHandle> = BTreeMap::new();
    let mut shown: Option<BackfillWorker> = None;
    // One report is in flight at a time, and the groups that finish meanwhile share the next.
    let mut completed = Vec::new();
    let mut reporting = JoinSet::new();
    loop {
        let map = Arc::clone(&changes.borrow_and_update());
        schedule.handle_groups(&map, &node.filling.of(&map, id), id, &node.moves.down());
        drop(map);
        if reporting.is_empty() && !completed.is_empty() {
            let node = Arc::clone(&node);
            let metaservers = metaservers.clone();
            let completed = std::mem::take(&mut completed);
            reporting.spawn(async move { Box::pin(report(&node, metaservers, completed)).await });
        }
        let selected = schedule.select(|job| running.contains_key(job), Instant::now());
        for (_, task) in running.extract_if(.., |job, _| !selected.contains(job)) {
            task.abort();
        }
        for job in selected {
            running.entry(job).or_insert_with(|| {
                let node = Arc::clone(&node);
                let disk = disk.clone();
                let metaservers = metaservers.clone();
                tasks.spawn(async move { fill(&node, &disk, metaservers, job).await })
            });
        }
        // A disk that never holds a fragment shows no such worker.
        if shown.is_none() && schedule.groups_left() > 0 {
            shown = Some(BackfillWorker::register(&node, "fragment backfill", id));
        }
        if let Some(shown) = &mut shown {
            shown.update(&node, schedule.groups_left());
        }
        tokio::select! {
            changed = changes.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = tokio::time::sleep(CHECK_EVERY), if schedule.groups_left() > 0 => {}
            Some(reported) = reporting.join_next() => {
                if let (Ok(Err(error)), Some(shown)) = (reported, &shown) {
                    shown.worker.record(Err(&error));
                }
            }
            Some(ended) = tasks.join_next_with_id() => {
                let task = ended.as_ref().map_or_else(|error| error.id(), |(task, _)| *task);
                for (job, _) in running.extract_if(.., |_, handle| handle.id() == task) {
                    if matches!(ended, Ok((_, Ok(())))) {
                        let (pool, pg) = job.group;
                        completed.push(Complete { disk: id, pool, pg, epoch: job.epoch });
                        schedule.handle_filled(job, Instant::now());
                    } else {
                        schedule.handle_failure(job, Instant::now());
                    }
                }
                match (ended, &shown) {
                    (Ok((_, outcome)), Some(shown)) => shown.worker.record(outcome.as_ref().copied()),
                    (Err(error), _) if error.is_panic() => tracing::error!("a repair task failed: {error}"),
                    _ => {}
                }
            }
        }
    }
}

/// Stores the job's fragment of every referenced chunk in its group.
async fn fill(node: &Arc<Node>, disk: &Disk, metaservers: Metaservers, job: Job) -> Result<()> {
    let id = disk.identity().disk;
    let (pool, pg) = job.group;
    let mut from = None;
    let mut outcome = Ok(());
    let mut failures = 0;
    let mut stored = 0_u64;
    loop {
        let listing = crate::gc::comparison::Page::begin(node, job.group, from);
        let (records, next) = list_records(node, &metaservers, job.group, from).await?;
        let listed = records.iter().map(|record| record.chunk).collect();
        listing.compare(node, disk, listed, next).await?;
        for record in records {
            // A shard that has not seen a split yet also lists the chunks of the sibling group.
            if pg_of(record.chunk, job.pg_count) != pg {
                continue;
            }
            let wanted = ExpectedFragment::new(pool, job.scheme, record, job.index)?;
            if is_held(node, disk, wanted.stored()).await? {
                continue;
            }
            match fill_one(node, disk, &wanted).await {
                Outcome::Stored => (stored, failures) = (stored + 1, 0),
                // The repair loop counts it as lost if it is still referenced, and keeps searching.
                Outcome::Nobody => {
                    node.backlog.add(id, wanted.name());
                }
                Outcome::Later(error) => {
                    outcome = Err(error.context(wanted.name()));
                    failures += 1;
                    if failures == FAILURES_MAX {
                        return outcome;
                    }
                }
            }
        }
        from = next;
        if from.is_none() {
            break;
        }
    }
    outcome?;
    if stored > 0 {
        tracing::info!(
            "disk {id} has backfilled {stored} fragments of placement group {pool}.{pg}"
        );
        quarry_common::test_hooks::hold("rebuild-complete").await;
    }
    Ok(())
}

/// Restores one fragment, at the pace of a move or of a repair.
async fn fill_one(node: &Arc<Node>, disk: &Disk, wanted: &ExpectedFragment) -> Outcome {
    let map = node.membership.map();
    let row = map.locate(wanted.pool, wanted.record.chunk).ok();
    let source = row.and_then(|(_, row)| predecessor(row, wanted.index.position()));
    drop(map);
    let len = wanted.stored().len;
    let (priority, _) =
        moves::wait_for_turn(node, disk.identity().disk, source.as_slice(), len).await;
    let reserve = move |disk: &Disk| disk.reserve_for_background(len);
    let _reservation = match node.turns.take(disk, reserve).await {
        Ok(reservation) => reservation,
        Err(error) => return Outcome::Later(error),
    };
    restore(node, disk, wanted, Vec::new(), priority).await.0
}
