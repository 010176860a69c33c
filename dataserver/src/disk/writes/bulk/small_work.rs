//! Tracks the small work on one file system, to which bulk writes yield.

use quarry_common::sync::lock;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The times of the latest small work.
#[derive(Debug, Default)]
pub struct SmallWork {
    served_at: Mutex<Option<Instant>>,
    /// The number of unfinished small syncs, and the end of the last one.
    syncs: Mutex<(usize, Option<Instant>)>,
}

/// A small sync, which is in progress until this is dropped.
pub struct SmallSync<'a>(&'a SmallWork);

impl Drop for SmallSync<'_> {
    fn drop(&mut self) {
        let mut syncs = lock(&self.0.syncs);
        *syncs = (syncs.0 - 1, Some(Instant::now()));
    }
}

impl SmallWork {
    /// Records that the device has just served a client's small request.
    pub fn note_served(&self) {
        *lock(&self.served_at) = Some(Instant::now());
    }

    /// Whether [`SmallWork::note_served`] was called in the last `span`.
    pub fn was_served_within(&self, span: Duration) -> bool {
        lock(&self.served_at).is_some_and(|at| at.elapsed() <= span)
    }

    /// Records that a small sync begins.
    pub fn begin_sync(&self) -> SmallSync<'_> {
        lock(&self.syncs).0 += 1;
        SmallSync(self)
    }

    /// Whether a small sync was in progress in the last `span`.
    pub fn was_syncing_within(&self, span: Duration) -> bool {
        let (running, ended_at) = *lock(&self.syncs);
        running > 0 || ended_at.is_some_and(|at| at.elapsed() <= span)
    }
}
