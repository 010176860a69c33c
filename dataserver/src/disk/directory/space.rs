//! A disk's capacity, free space and reserves.

use super::health::io_error;
use quarry_common::limits::kept_from_copies;
use quarry_common::{Code, Error, Result};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Merging stops when free space falls below this many per mille. It may free nothing, because a snapshot or a checkpoint
/// keeps the old chunks, so it gets only half of the space between the limits of clients and of repair.
pub(in crate::disk) const MERGE_FREE_PERMILLE: u16 = 35;

/// Urgent repair stops when free space falls below this many per mille.
pub const REPAIR_FREE_PERMILLE: u16 = 20;

/// Compaction stops when free space falls below this many per mille. Deletion needs no space.
pub const COLLECT_FREE_PERMILLE: u16 = 5;

/// The space that the index may need for new files.
pub(crate) const INDEX_FREE_LEN: u64 = 16 << 20;

/// Space for a background copy in progress, so that concurrent copies do not all count on the same free bytes.
pub struct Reservation {
    reserved: Arc<AtomicU64>,
    len: u64,
}

impl Reservation {
    /// Adds `len` bytes to those that are `reserved` on the disk at `path`. `DiskFull` if clients need them.
    pub(in crate::disk) fn take(
        space: Space,
        reserved: &Arc<AtomicU64>,
        len: u64,
        path: &Path,
    ) -> Result<Reservation> {
        let others = reserved.fetch_add(len, Ordering::Relaxed);
        let reservation = Reservation {
            reserved: Arc::clone(reserved),
            len,
        };
        let kept = kept_from_copies(space.total);
        if space.free >= kept + others + len {
            return Ok(reservation);
        }
        let text = format!(
            "{} is too full for background work: {} MiB are free, and {} MiB are kept for clients; add disks or delete data",
            path.display(),
            space.free >> 20,
            kept >> 20
        );
        Err(Error::new(Code::DiskFull, text))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reserved.fetch_sub(self.len, Ordering::Relaxed);
    }
}

/// A disk's space in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// The size of the file system.
    pub total: u64,
    /// Free for the dataserver's user; trash counts as free.
    pub free: u64,
}

impl Space {
    /// The space of the file system of `path`. The trash counts as used here.
    pub fn of(path: &Path) -> Result<Space> {
        let found = rustix::fs::statvfs(path)
            .map_err(|error| io_error("get the free space of", path, error.into()))?;
        // Blocks reserved for root count as used.
        Ok(Space {
            total: found.f_blocks * found.f_frsize,
            free: found.f_bavail * found.f_frsize,
        })
    }

    /// The bytes that must be freed so that `permille` of the disk is still free after writing `len` bytes.
    pub fn lacking(&self, permille: u16, len: u64) -> u64 {
        let reserve = self.reserve(permille);
        reserve.saturating_add(len).saturating_sub(self.free)
    }

    fn reserve(&self, permille: u16) -> u64 {
        self.total / 1000 * u64::from(permille)
    }

    /// Returns `DiskFull` if less than `permille` of the disk would be free after writing `len` bytes.
    pub fn check(&self, permille: u16, len: u64, path: &Path) -> Result<()> {
        if self.lacking(permille, len) == 0 {
            return Ok(());
        }
        Err(Error::new(
            Code::DiskFull,
            format!(
                "{} is full: {} MiB are available for this operation and {} MiB are needed ({} of {} MiB are \
                 free, {} % are reserved for more urgent work)",
                path.display(),
                self.free.saturating_sub(self.reserve(permille)) >> 20,
                len.div_ceil(1 << 20),
                self.free >> 20,
                self.total >> 20,
                f64::from(permille) / 10.0
            ),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_background_copies_leave_a_tenth_free() {
        let space = Space {
            total: 100 << 30,
            free: 11 << 30,
        };
        let reserved = Arc::default();
        let take = |len| Reservation::take(space, &reserved, len, Path::new("d"));
        let first = take(1 << 30).unwrap();
        assert_eq!(take(1).err().unwrap().code, Code::DiskFull);
        drop(first);
        assert!(take(1 << 30).is_ok());
    }

    #[test]
    fn the_reserve_is_kept() {
        let space = Space {
            total: 1000,
            free: 60,
        };
        assert!(space.check(50, 10, Path::new("d")).is_ok());
        let error = space.check(50, 11, Path::new("/d")).unwrap_err();
        assert!(
            error.code == Code::DiskFull && error.text.contains("/d is full"),
            "{error}"
        );
        assert!(error.text.contains("5 % are reserved"), "{error}");
        assert_eq!((space.lacking(50, 10), space.lacking(50, 17)), (0, 7));
        assert!(
            space
                .check(COLLECT_FREE_PERMILLE, 55, Path::new("d"))
                .is_ok()
        );
        assert!(
            space
                .check(COLLECT_FREE_PERMILLE, 56, Path::new("d"))
                .is_err()
        );
        let space = Space {
            total: 400 << 20,
            free: 50 << 20,
        };
        let error = space.check(50, 64 << 20, Path::new("/d")).unwrap_err();
        assert_eq!(
            error.text,
            "/d is full: 30 MiB are available for this operation and 64 MiB are needed (50 of 400 MiB are free, 5 % are reserved for more urgent work)"
        );
    }
}
