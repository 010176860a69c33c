//! Moves staged writes from the metadata to chunks.
//!
//! These merges read no chunk, so they need no claim on their file and never wait behind other merges.

use super::{AFTER_FAILURE, Merger, joined};
use quarry_common::Result;
use quarry_common::worker::Pace;
use quarry_metaserver_state::contents::extents::staged::{self, StagedWindow};
use quarry_metaserver_state::contents::extents::{Job, Urgency};
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::records::InodeRecord;
use quarry_metaserver_store::{Family, blocking};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const EVERY: Duration = Duration::from_millis(500);

/// Fewer bytes wait for the next sweep. A log then gets extents that are too long to be merged again.
const MOVED_LEN_MIN: u64 = 256 << 10;

/// The interval between the passes that move everything.
const SWEEP_EVERY: Duration = Duration::from_secs(10);

impl Merger {
    pub(super) async fn follow_staged(&self) {
        let worker = self
            .service
            .workers
            .register("staged writes", Pace::Every(EVERY));
        let mut swept_at = Instant::now();
        loop {
            worker.tick().await;
            let mut least = MOVED_LEN_MIN;
            if swept_at.elapsed() >= SWEEP_EVERY {
                (swept_at, least) = (Instant::now(), 0);
            }
            if worker.step(self.move_staged(least)).await.is_none() {
                tokio::time::sleep(AFTER_FAILURE).await;
            }
        }
    }

    /// Runs the merges that move at least `least` bytes, until one fails.
    async fn move_staged(&self, least: u64) -> Result<()> {
        if staged::total(&*self.service.kv)? <= least || self.service.is_held()? {
            return Ok(());
        }
        let mut running = JoinSet::new();
        let mut outcome = self.start_moves(least, &mut running).await;
        while let Some(done) = running.join_next().await {
            outcome = outcome.and(joined(done));
        }
        outcome
    }

    async fn start_moves(&self, least: u64, running: &mut JoinSet<Result<()>>) -> Result<()> {
        let mut windows = blocking(|| staged::windows(&*self.service.kv.view()))?;
        windows.retain(|window| window.len >= least);
        for window in windows {
            let (live, mut jobs) = blocking(|| self.plan_moves(window))?;
            jobs.retain(|job| job.runs.iter().map(|run| run.len()).sum::<u64>() >= least);
            for job in jobs {
                if running.len() >= self.width()
                    && let Some(done) = running.join_next().await
                {
                    joined(done)?;
                }
                let service = Arc::clone(&self.service);
                running.spawn(async move {
                    service
                        .merge_job(window.inode, live, job, Urgency::Immediate)
                        .await
                });
            }
        }
        Ok(())
    }

    /// Returns the bytes that the file stores, and the merges of the window.
    fn plan_moves(&self, window: StagedWindow) -> Result<(u64, Vec<Job>)> {
        let view = self.service.kv.view();
        match load::<InodeRecord>(&*view, Family::Inodes, &keys::inode(window.inode))? {
            Some(file) => Ok((file.stored, window.jobs(&*view, &file)?)),
            None => Ok((0, Vec::new())),
        }
    }
}
