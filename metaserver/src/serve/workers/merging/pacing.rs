//! Fits the merges that no writer waits for into the disks' budgets for background work.

use super::LEDGER_EVERY;
use crate::serve::ShardService;
use crate::serve::workers::claims::{Chunk, Claims, Orders};
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::limits::ERASURE_CHUNK_LEN_MIN;
use quarry_common::wire::data::MergePart;
use quarry_metaserver_state::contents::extents::Job;
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::records::InodeRecord;
use quarry_metaserver_state::format::span::Span;
use quarry_metaserver_store::Family;

/// The percentage of a disk's time that merging gets under heavy load.
const PACE: u8 = 5;

/// An admitted merge runs at full speed, so it should be short. A dataserver gathers this much at once.
const JOB_LEN: u64 = 16 << 20;

/// Divides a job, between its parts, into jobs of about `JOB_LEN`.
pub(super) fn split(job: Job) -> Vec<Job> {
    let empty = || Job {
        until: job.until,
        runs: Vec::new(),
        parts: Vec::new(),
    };
    let mut left: u64 = job.parts.iter().map(MergePart::len).sum();
    let mut jobs = Vec::new();
    let mut current = empty();
    let mut len = 0;
    let mut parts = job.parts.into_iter();
    for run in job.runs {
        let mut start = run.start;
        let mut end = run.start;
        while end < run.end
            && let Some(part) = parts.next()
        {
            (end, len, left) = (end + part.len(), len + part.len(), left - part.len());
            current.parts.push(part);
            // A shorter rest would have to be combined with others before it could be erasure-coded.
            let is_full = len >= JOB_LEN && left >= u64::from(ERASURE_CHUNK_LEN_MIN);
            if is_full || end == run.end {
                current.runs.push(Span { start, end });
                start = end;
            }
            if is_full {
                jobs.push(std::mem::replace(&mut current, empty()));
                len = 0;
            }
        }
    }
    jobs.push(current);
    jobs
}

impl ShardService {
    /// Waits until the disks have admitted a merge into `new`. Returns false if it was superseded first.
    pub(super) async fn admit_merge(&self, inode: InodeId, job: &Job, new: Chunk) -> Result<bool> {
        let claims = Claims::of_merge(&self.map(), &job.parts, new)?;
        let orders = Orders {
            pace: PACE,
            has_clients: self.cluster_has_clients(),
        };
        tokio::select! {
            biased;
            superseded = self.until_superseded(inode) => superseded.map(|()| false),
            admitted = claims.wait_in_order(self, orders) => admitted.map(|()| true),
        }
    }

    /// Returns when the file is deleted, or needs reclaiming, which must not wait behind its paced merges.
    pub(super) async fn until_superseded(&self, inode: InodeId) -> Result<()> {
        while !self.is_superseded(inode)? {
            tokio::time::sleep(LEDGER_EVERY).await;
        }
        Ok(())
    }

    fn is_superseded(&self, inode: InodeId) -> Result<bool> {
        let file: Option<InodeRecord> = load(&*self.kv, Family::Inodes, &keys::inode(inode))?;
        let is_due = self.reclaim_state().ledger.due_debt(inode).is_some();
        Ok(is_due || file.is_none_or(|file| file.links == 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{ChunkId, PoolId, Version};

    #[test]
    fn split_jobs_keep_every_part_at_its_offset() {
        const RECORD: u64 = 47_008;
        for (runs, per_run, count) in [
            (1, 2, 1),
            (1, 400, 1),
            (1, 1_427, 4),
            (3, 357, 3),
            (300, 3, 3),
        ] {
            let starts = (0..runs).map(|run| run * (per_run + 1) * RECORD);
            let runs = Vec::from_iter(starts.map(|start| Span {
                start,
                end: start + per_run * RECORD,
            }));
            // Each part's chunk is named after its offset in the file.
            let parts_of = |runs: &[Span]| {
                let offsets = runs
                    .iter()
                    .flat_map(|run| (run.start..run.end).step_by(RECORD as usize));
                Vec::from_iter(offsets.map(|at| MergePart::Chunk {
                    pool: PoolId(1),
                    chunk: ChunkId(at),
                    offset: 0,
                    len: RECORD as u32,
                }))
            };
            let parts = parts_of(&runs);
            let jobs = split(Job {
                until: Version(7),
                runs,
                parts: parts.clone(),
            });
            assert_eq!(jobs.len(), count);
            assert!(jobs.iter().all(|job| job.parts == parts_of(&job.runs)));
            assert!(jobs.into_iter().flat_map(|job| job.parts).eq(parts));
        }
    }
}
