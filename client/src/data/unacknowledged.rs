//! Limits the data that all writers of a client hold until the dataservers acknowledge it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A writer may always hold this much. So it waits only for its own acknowledgements, and never for another writer.
const SHARE_MIN: u64 = 2 << 20;

/// The bytes that all writers hold.
#[derive(Debug)]
pub(super) struct Unacknowledged {
    len: AtomicU64,
    len_max: u64,
}

impl Unacknowledged {
    pub fn new(len_max: u64) -> Arc<Unacknowledged> {
        let len = AtomicU64::new(0);
        Arc::new(Unacknowledged { len, len_max })
    }

    /// Starts to count the bytes of one writer.
    pub fn share(self: &Arc<Self>) -> Share {
        Share {
            all: Arc::clone(self),
            len: AtomicU64::new(0),
        }
    }
}

/// The bytes that one writer holds. They count until this is dropped.
#[derive(Debug)]
pub(super) struct Share {
    all: Arc<Unacknowledged>,
    len: AtomicU64,
}

impl Share {
    /// Records the bytes that the writer holds now.
    pub fn set(&self, len: u64) {
        let before = self.len.swap(len, Ordering::Relaxed);
        (self.all.len).fetch_add(len.wrapping_sub(before), Ordering::Relaxed);
    }

    /// Whether the writer may take more data.
    pub fn may_grow(&self) -> bool {
        self.len.load(Ordering::Relaxed) < SHARE_MIN
            || self.all.len.load(Ordering::Relaxed) < self.all.len_max
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_share_the_limit_and_each_can_always_start() {
        let all = Unacknowledged::new(10 * SHARE_MIN);
        let (first, second) = (all.share(), all.share());
        first.set(10 * SHARE_MIN);
        assert!(!first.may_grow() && second.may_grow());
        second.set(SHARE_MIN);
        assert!(!second.may_grow());
        drop(first);
        assert!(second.may_grow());
    }
}
