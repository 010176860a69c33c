//! The counters that the log shares with the state machine, to time purges and snapshots.

use crate::types::LogId;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// The index after the last entry that a completed flush of the state covers. The log on disk is never purged beyond
/// it, because a restart must replay all later entries.
#[derive(Debug, Default)]
pub(crate) struct Flushed {
    next: AtomicU64,
    /// Notified when it has advanced.
    advanced: Notify,
}

impl Flushed {
    /// Records a completed flush that covers all entries up to `last`.
    pub(crate) fn advance(&self, last: Option<LogId>) {
        self.next
            .fetch_max(last.map_or(0, |last| last.index + 1), Ordering::AcqRel);
        self.advanced.notify_waiters();
    }

    pub(super) fn holds(&self, index: u64) -> bool {
        index < self.next.load(Ordering::Acquire)
    }

    /// Waits until a flush covers the entry at `index`.
    pub(super) async fn wait_for(&self, index: u64) {
        loop {
            let advanced = self.advanced.notified();
            tokio::pin!(advanced);
            // Register before the check, so that a flush in between is not missed.
            advanced.as_mut().enable();
            if self.holds(index) {
                return;
            }
            advanced.await;
        }
    }
}

/// Counts the bytes appended since the last snapshot started, and signals when the next one is due.
#[derive(Debug)]
pub(crate) struct Growth {
    len: AtomicU64,
    total_len: AtomicU64,
    len_max: u64,
    /// Notified when `len` passed `len_max`.
    pub(crate) enough: Notify,
}

impl Growth {
    pub(crate) fn new(len_max: u64) -> Growth {
        Growth {
            len: AtomicU64::new(0),
            total_len: AtomicU64::new(0),
            len_max,
            enough: Notify::new(),
        }
    }

    pub(super) fn add(&self, len: u64) {
        self.total_len.fetch_add(len, Ordering::AcqRel);
        let before = self.len.fetch_add(len, Ordering::AcqRel);
        if before < self.len_max && before + len >= self.len_max {
            self.enough.notify_one();
        }
    }

    /// Resets the count when a snapshot begins.
    pub(crate) fn restart(&self) {
        self.len.store(0, Ordering::Release);
    }

    pub(crate) fn len(&self) -> u64 {
        self.len.load(Ordering::Acquire)
    }

    /// The bytes appended since the log was opened.
    pub(crate) fn total_len(&self) -> u64 {
        self.total_len.load(Ordering::Acquire)
    }
}
