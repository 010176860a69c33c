//! Limits and counts the space that open chunk files allocate ahead of their data.
//!
//! Preallocation keeps a file contiguous. But a chunk's capacity is only an upper bound, so a file preallocates in
//! proportion to its data, and the disk reports that space as free.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A chunk is written in bulk if it has at least this many bytes per flush.
const BULK_LEN_MIN: u64 = 1 << 20;

/// A bulk writer preallocates this multiple of its bytes per flush, which gives a full chunk about five extents.
const AHEAD_FACTOR: u64 = 3;

/// All files together preallocate at most this share of the free space. Clients may count on the same bytes, so it
/// must be well below their reserve.
const FREE_PERCENT_MAX: u64 = 1;

/// The preallocated bytes of one disk that hold no data.
#[derive(Default)]
pub struct Preallocated(Arc<AtomicU64>);

impl Preallocated {
    /// The total of the disk's preallocated bytes that hold no data.
    pub fn len(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// An empty share for a new file.
    pub fn share(&self) -> Preallocation {
        Preallocation {
            all: Arc::clone(&self.0),
            len: 0,
        }
    }
}

/// One file's share of [`Preallocated`]. Drop it when the file is truncated or removed.
#[derive(Default)]
pub struct Preallocation {
    all: Arc<AtomicU64>,
    len: u64,
}

impl Preallocation {
    /// Replaces the share of a file that has `per_flush` bytes per flush, on a disk with
    /// `free` bytes. Returns how many bytes it may preallocate.
    pub fn renew(&mut self, per_flush: u64, free: u64) -> u64 {
        self.shrink_to(0);
        if per_flush >= BULK_LEN_MIN {
            self.len = per_flush * AHEAD_FACTOR;
            let others = self.all.fetch_add(self.len, Ordering::Relaxed);
            self.shrink_to((free / 100 * FREE_PERCENT_MAX).saturating_sub(others));
        }
        self.len
    }

    /// Records that at most `len` bytes are still unused.
    pub fn shrink_to(&mut self, len: u64) {
        let released = self.len.saturating_sub(len);
        self.all.fetch_sub(released, Ordering::Relaxed);
        self.len -= released;
    }
}

impl Drop for Preallocation {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn only_bulk_writers_preallocate() {
        let mut file = Preallocated::default().share();
        assert_eq!(file.renew(MIB - 1, u64::MAX), 0);
        assert_eq!(file.renew(MIB, u64::MAX), 3 * MIB);
    }

    #[test]
    fn a_thousand_writers_share_a_hundredth_of_the_free_space() {
        let disk = Preallocated::default();
        let mut files: Vec<_> = (0..1_000).map(|_| disk.share()).collect();
        let renew = |file: &mut Preallocation| file.renew(MIB, 1_000 * MIB);
        assert_eq!(files.iter_mut().map(renew).sum::<u64>(), 10 * MIB);
        assert_eq!(disk.len(), 10 * MIB);
        drop(files);
        assert_eq!(disk.len(), 0);
    }
}
