//! Garbage collection on one disk.
//!
//! The `collector` deletes the chunks that are [`due`], and reports those that the metaservers may not know: the
//! `unconfirmed` ones, or below feature level 4 all in a `full_scan`. A [`comparison`] finds the deletions that the disk
//! has missed. This file empties the trash and compacts segments.
//!
//! A decision to delete a chunk is final (see the metaserver's garbage collection), so it does not matter when it
//! arrives or which leader sent it.

mod collector;
pub mod comparison;
pub mod due;
mod full_scan;
pub mod pending_delete;
mod schedule;
mod unconfirmed;

use self::collector::Collector;
use self::schedule::Group;
use crate::disk::{ChunkName, Disk, blocking};
use crate::metaservers::Metaservers;
use crate::node::Node;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::map::{ClusterMap, pg_of};
use quarry_common::wire::meta::{MetaBody, MetaReply};
use quarry_common::worker::{Pace, Worker};
use quarry_common::{Code, Error, Result};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// How often a disk checks whether a report or comparison is due, expires its trash and compacts.
const EVERY: Duration = Duration::from_secs(5);

/// Longer intervals count as ten years, so that they can be added to the current time.
const INTERVAL_MAX: Duration = Duration::from_secs(3_650 * 86_400);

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
    let id = disk.identity().disk;
    let pace = Pace::Every(EVERY.min(every));
    let tidying = node
        .workers
        .register_for_disk("trash and compaction", id, pace);
    let collecting = node
        .workers
        .register_for_disk("garbage collection", id, pace);
    let context = Context {
        node,
        disk,
        metaservers,
        every: every.min(INTERVAL_MAX),
        cancel,
    };
    let deleted = Notify::new();
    tokio::join!(
        tidy(&tidying, &deleted, &context),
        Box::pin(Collector::new(&context).run(&collecting, &deleted)),
        Box::pin(comparison::run(&context)),
    );
}

/// The inputs of a disk's garbage collection.
struct Context {
    node: Arc<Node>,
    disk: Disk,
    metaservers: Metaservers,
    /// The setting `collect_every_seconds`.
    every: Duration,
    cancel: CancellationToken,
}

impl Context {
    async fn call(&self, body: MetaBody) -> Result<MetaReply> {
        call(&self.metaservers, &self.cancel, body).await
    }

    /// Runs `work` on a blocking thread. It runs to completion even if the future is dropped.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(Disk) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let disk = self.disk.clone();
        blocking(move || work(disk)).await
    }
}

async fn tidy(worker: &Worker, deleted: &Notify, context: &Context) {
    loop {
        tokio::select! {
            biased;
            () = context.cancel.cancelled() => return,
            () = deleted.notified() => {}
            () = worker.tick() => {}
        }
        if !context.disk.is_failed() {
            let cancel = context.cancel.clone();
            let work = move |disk: Disk| {
                disk.tidy()?;
                disk.compact_all(|| cancel.is_cancelled())
            };
            worker.step(context.blocking(work)).await;
        }
    }
}

/// Sends a request to the leader.
async fn call(
    metaservers: &Metaservers,
    cancel: &CancellationToken,
    body: MetaBody,
) -> Result<MetaReply> {
    unless_stopping(cancel, Box::pin(metaservers.call(body, ANSWER_WAIT))).await?
}

async fn unless_stopping<T>(
    cancel: &CancellationToken,
    work: impl Future<Output = T>,
) -> Result<T> {
    let done = cancel.run_until_cancelled(work).await;
    done.ok_or_else(|| Error::new(Code::Stopping, "the dataserver is stopping"))
}

fn unexpected_reply() -> Error {
    Error::malformed("unexpected reply type")
}

/// The pool in the cluster map that a stored pool number belongs to.
fn cluster_pool(pool: PoolId) -> PoolId {
    let chunk = ChunkId(0);
    ChunkName { pool, chunk }.cluster_pool()
}

/// The number of a pool's groups. A pool that was removed, or lost in a restore, counts as one group.
fn pg_count(map: &ClusterMap, pool: PoolId) -> u32 {
    map.pool(pool).map_or(1, |known| known.pg_count)
}

/// The groups of which a disk has chunks, by stored pool. Blocks.
fn stored_groups(disk: &Disk, map: &ClusterMap) -> Result<Vec<Group>> {
    let mut all = Vec::new();
    for pool in disk.pools()? {
        let pg_count = pg_count(map, cluster_pool(pool));
        // A bad replica may exist only as a quarantine marker.
        let bad = disk.bad_copies().into_iter();
        let bad = bad.filter(|name| name.pool == pool);
        let mut groups = BTreeSet::from_iter(disk.groups(pool, pg_count)?);
        groups.extend(bad.map(|name| pg_of(name.chunk, pg_count)));
        all.extend(groups.into_iter().map(|pg| (pool, (pg, pg_count))));
    }
    Ok(all)
}
