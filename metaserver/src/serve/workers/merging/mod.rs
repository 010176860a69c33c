//! Extent merging on the leader: combines ranges that were written in small pieces, and frees overwritten data.
//!
//! Files come from two sources. The state lists those that may be fragmented, which are merged within the disks'
//! budgets. The leader's ledger names those with much dead space, which are merged at once, because their writers would
//! have to wait.

mod chunk;
mod file;
mod pacing;
mod staged;

pub(super) use chunk::replaced_by;

use self::file::FileMerge;
use crate::serve::{ShardService, lookup};
use quarry_common::ids::{InodeId, PoolId, Version};
use quarry_common::map::ClusterMap;
use quarry_common::sync::lock;
use quarry_common::worker::{Pace, Worker};
use quarry_common::{Error, Result};
use quarry_metaserver_state::machine::command::Action;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinSet};

/// The intervals between scans of the list of fragmented files, and of the ledger.
const EVERY: Duration = Duration::from_secs(1);
const LEDGER_EVERY: Duration = Duration::from_millis(200);

/// The delay between a failure and the next pass.
const AFTER_FAILURE: Duration = Duration::from_secs(10);

/// The limit on the files of one pass, on the files that are reclaimed concurrently, and on concurrent merges.
const AT_ONCE_MAX: usize = 256;

/// The shared state of a shard's merges.
struct Merger {
    service: Arc<ShardService>,
    /// One permit per concurrent merge. Paced merges have their own, because they hold them while they wait.
    slots: Semaphore,
    paced_slots: Semaphore,
    /// Where the listed files whose turn ended early continue.
    resume_at: Mutex<HashMap<InodeId, u64>>,
    /// The files that have a [`FileMerge`].
    claimed: Mutex<HashSet<InodeId>>,
}

/// Merges fragmented and overwritten files, forever.
pub async fn merge(service: Arc<ShardService>) {
    let worker = service
        .workers
        .register("extent merging", Pace::Every(EVERY));
    let merger = Arc::new(Merger {
        service,
        slots: Semaphore::new(0),
        paced_slots: Semaphore::new(0),
        resume_at: Mutex::default(),
        claimed: Mutex::default(),
    });
    tokio::join!(
        merger.follow_list(&worker),
        merger.follow_ledger(&worker),
        merger.follow_staged()
    );
}

impl Merger {
    /// The number of concurrent merges: one per dataserver.
    fn width(&self) -> usize {
        self.service
            .map()
            .topology
            .servers
            .len()
            .clamp(1, AT_ONCE_MAX)
    }

    async fn follow_list(self: &Arc<Self>, worker: &Worker) {
        let mut after = InodeId(0);
        loop {
            worker.tick().await;
            if worker.step(self.pass(&mut after)).await.is_none() {
                tokio::time::sleep(AFTER_FAILURE).await;
            }
        }
    }

    /// Gives the next listed files a turn. A file that fails does not hold up the others.
    async fn pass(self: &Arc<Self>, after: &mut InodeId) -> Result<()> {
        if self.service.is_held()? {
            return Ok(());
        }
        let mut files = lookup::fragmented(&*self.service.kv.view(), *after, AT_ONCE_MAX)?;
        let last = files.get(AT_ONCE_MAX - 1).copied();
        lock(&self.resume_at).retain(|inode, _| {
            *inode <= *after || last.is_some_and(|last| *inode > last) || files.contains(inode)
        });
        *after = last.unwrap_or(InodeId(0));
        let mut running = JoinSet::new();
        let mut whole = Vec::new();
        let mut outcome = Ok(());
        loop {
            while running.len() < self.width()
                && let Some(inode) = files.pop()
            {
                if let Some(file) = FileMerge::claim(self, inode) {
                    running.spawn(file.defragment());
                }
            }
            match running.join_next().await.map(joined) {
                Some(Ok(file)) => whole.extend(file),
                Some(Err(error)) => outcome = Err(error),
                None => break,
            }
        }
        if !whole.is_empty() {
            self.service
                .propose(Version::default(), Action::Whole(whole))
                .await?;
        }
        outcome
    }

    /// Starts a round for each file that is due, and keeps the slots in step with the dataservers.
    async fn follow_ledger(self: &Arc<Self>, worker: &Worker) {
        let mut running = JoinSet::<Result<()>>::new();
        let mut counts = [0; 2];
        loop {
            let width = self.width();
            for (slots, count) in [&self.slots, &self.paced_slots]
                .into_iter()
                .zip(&mut counts)
            {
                slots.add_permits(width.saturating_sub(*count));
                *count = width.max(*count) - slots.forget_permits(count.saturating_sub(width));
            }
            let grace = self.service.settings.doom_grace;
            let due = self
                .service
                .reclaim_state()
                .ledger
                .due(grace, Instant::now());
            for inode in due {
                if running.len() < AT_ONCE_MAX
                    && let Some(file) = FileMerge::claim(self, inode)
                {
                    running.spawn(file.reclaim());
                }
            }
            tokio::select! {
                Some(done) = running.join_next() => {
                    worker.step(std::future::ready(joined(done))).await;
                }
                () = tokio::time::sleep(LEDGER_EVERY) => {}
            }
        }
    }
}

fn joined<T>(outcome: std::result::Result<Result<T>, JoinError>) -> Result<T> {
    outcome.map_err(|error| Error::bug(format!("a merging task failed: {error}")))?
}

/// The pool of all new replicated chunks, whatever the pools of their sources are.
pub(in crate::serve) fn replicated_pool(map: &ClusterMap) -> Result<PoolId> {
    let first = map.topology.pools.keys().next().copied();
    first.ok_or_else(|| Error::bug("there are files but no pool"))
}
