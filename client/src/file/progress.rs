//! Progress counters for transfers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Counters that a transfer updates and a progress display reads. They only increase. The totals grow while the source
/// tree is being walked.
#[derive(Debug, Default)]
pub struct Progress {
    /// Bytes transferred.
    pub bytes: AtomicU64,
    /// Files copied, including links and special files.
    pub files: AtomicU64,
    /// Directories completed.
    pub directories: AtomicU64,
    /// Bytes found in the source so far.
    pub bytes_total: AtomicU64,
    /// Files found in the source so far.
    pub files_total: AtomicU64,
    /// Whether the totals are final.
    pub walk_done: AtomicBool,
}

impl Progress {
    /// Adds `count` to a counter.
    pub(crate) fn add(counter: &AtomicU64, count: u64) {
        counter.fetch_add(count, Ordering::Relaxed);
    }
}
