//! Limits the entries that a tree transfer has in flight.
//!
//! A long file occupies a whole job. Several small files share one: they spend their time waiting for round trips and
//! syncs, which cost less per file the more files wait together.

use quarry_common::limits::{OPEN_CHUNKS_MAX, SMALL_CHUNK_LEN_MAX};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The longest file that counts as small. It is written to a dataserver in one message.
pub(super) const SMALL_LEN_MAX: u64 = SMALL_CHUNK_LEN_MAX as u64;

/// The most small files that share a job. With few jobs there are fewer, since the user wants little concurrency.
const PER_JOB_MAX: usize = 8;

/// Sharing jobs raises the number of files in flight to at most this: 32 MiB of data.
const SHARED_MAX: usize = OPEN_CHUNKS_MAX / 2;

/// The most directories that are listed at a time.
const LISTINGS_MAX: usize = 8;

/// An entry's share of the slots, which is free again when this is dropped.
pub(crate) type Slot = OwnedSemaphorePermit;

/// The capacity of one tree transfer, counted in small files.
pub(crate) struct Slots {
    free: Arc<Semaphore>,
    jobs: usize,
    per_job: usize,
}

impl Slots {
    pub fn new(jobs: usize) -> Slots {
        let jobs = jobs.clamp(1, Semaphore::MAX_PERMITS);
        let per_job = (jobs / 4).min(SHARED_MAX / jobs).clamp(1, PER_JOB_MAX);
        Slots {
            free: Arc::new(Semaphore::new(jobs * per_job)),
            jobs,
            per_job,
        }
    }

    /// The number of small files that may be in flight.
    pub fn count(&self) -> usize {
        self.jobs * self.per_job
    }

    /// Whether to list another directory, while `listing` are being listed and `queued` entries wait for slots.
    pub fn wants_listing(&self, listing: usize, queued: usize) -> bool {
        listing < self.jobs.min(LISTINGS_MAX) && queued < self.count()
    }

    /// Takes the share of an entry with `len` bytes of data, if that is free.
    pub fn try_take(&self, len: u64) -> Option<Slot> {
        let share = if len <= SMALL_LEN_MAX { 1 } else { self.per_job as u32 };
        self.free.clone().try_acquire_many_owned(share).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_files_are_limited_to_the_jobs_and_small_ones_share_them() {
        for (jobs, long, small) in [(0, 1, 1), (1, 1, 1), (32, 32, 256), (1_024, 1_024, 1_024)] {
            let slots = Slots::new(jobs);
            let fill = |len| std::iter::from_fn(|| slots.try_take(len)).collect::<Vec<_>>();
            assert_eq!(fill(SMALL_LEN_MAX + 1).len(), long);
            assert_eq!(fill(SMALL_LEN_MAX).len(), small);
        }
        assert!((1..=SHARED_MAX).all(|jobs| Slots::new(jobs).count() <= SHARED_MAX));
        assert!(Slots::new(usize::MAX).try_take(u64::MAX).is_some());
    }
}
