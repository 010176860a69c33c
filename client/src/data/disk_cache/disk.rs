//! Measures the file system of a cache, and decides how much of it stays free for other programs.
//!
//! | Free, as a part of the reserve | The cache |
//! | --- | --- |
//! | Less than all | Counts as full |
//! | Less than 3/4 | Evicts files until the reserve is whole again |
//! | Less than 1/2 | Writes nothing |
//!
//! The gaps keep evictions rare, since each scans the whole cache. The last half absorbs concurrent writes of other clients.

use std::io;
use std::path::Path;

/// The reserve is a tenth of the file system within these bounds, but at most a quarter of it.
const RESERVE_MIN: CacheSpace = CacheSpace {
    bytes: 128 << 20,
    files: 256,
};
const RESERVE_MAX: CacheSpace = CacheSpace {
    bytes: 4 << 30,
    files: 100_000,
};

/// An amount of space on a local disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheSpace {
    /// Allocated bytes.
    pub bytes: u64,
    /// Inodes.
    pub files: u64,
}

impl CacheSpace {
    /// Combines the bytes and the inodes of two amounts.
    pub(super) fn zip(self, other: CacheSpace, with: impl Fn(u64, u64) -> u64) -> CacheSpace {
        CacheSpace {
            bytes: with(self.bytes, other.bytes),
            files: with(self.files, other.files),
        }
    }

    pub(super) fn plus(self, other: CacheSpace) -> CacheSpace {
        self.zip(other, u64::saturating_add)
    }

    pub(super) fn minus(self, other: CacheSpace) -> CacheSpace {
        self.zip(other, u64::saturating_sub)
    }

    pub(super) fn is_zero(self) -> bool {
        self == CacheSpace::default()
    }
}

/// One measurement of a file system.
#[derive(Clone, Copy, Debug)]
pub struct Disk {
    free: CacheSpace,
    reserve: CacheSpace,
}

impl Disk {
    /// Measures the file system of `dir`, which may have been removed.
    pub fn of(dir: &Path) -> io::Result<Disk> {
        let about = match (rustix::fs::statvfs(dir), dir.parent()) {
            (Err(rustix::io::Errno::NOENT), Some(parent)) => return Disk::of(parent),
            (about, _) => about?,
        };
        let space = |blocks: u64, files| CacheSpace {
            bytes: blocks.saturating_mul(about.f_frsize),
            files,
        };
        Ok(Disk::new(
            space(about.f_blocks, about.f_files),
            space(about.f_bavail, about.f_favail),
        ))
    }

    fn new(total: CacheSpace, free: CacheSpace) -> Disk {
        let reserve = total.zip(RESERVE_MIN, |total, min| min.clamp(total / 10, total / 4));
        Disk {
            // A total of zero means no limit, as for the inodes of Btrfs.
            free: free.zip(
                total,
                |free, total| if total == 0 { u64::MAX } else { free },
            ),
            reserve: reserve.zip(RESERVE_MAX, u64::min),
        }
    }

    /// The most that a cache may hold which now takes `used`.
    pub fn capacity(self, used: CacheSpace) -> CacheSpace {
        used.plus(self.free).minus(self.reserve)
    }

    pub fn is_full(self) -> bool {
        self.has_less_than(4)
    }

    pub fn needs_eviction(self) -> bool {
        self.has_less_than(3)
    }

    pub fn can_take(self, wanted: CacheSpace) -> bool {
        let free = self.free.minus(wanted);
        !Disk { free, ..self }.has_less_than(2)
    }

    fn has_less_than(self, quarters: u64) -> bool {
        let lack = |reserve: u64, free| (reserve * quarters / 4).saturating_sub(free);
        !self.reserve.zip(self.free, lack).is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(mebibytes: u64, files: u64) -> CacheSpace {
        CacheSpace {
            bytes: mebibytes << 20,
            files,
        }
    }

    #[test]
    fn bytes_and_inodes_each_have_a_reserve() {
        for (free, expected) in [
            (1_000, [false, false, true]),
            (999, [true, false, true]),
            (749, [true, true, true]),
            (500, [true, true, false]),
        ] {
            for free in [space(free, 9_000), space(9_000, free)] {
                let disk = Disk::new(space(10_000, 10_000), free);
                assert_eq!(
                    [
                        disk.is_full(),
                        disk.needs_eviction(),
                        disk.can_take(space(1, 1))
                    ],
                    expected
                );
            }
        }
    }

    #[test]
    fn a_large_disk_without_an_inode_limit_is_almost_all_usable() {
        let disk = Disk::new(space(1 << 20, 0), space(5_000, 0));
        assert_eq!(disk.capacity(space(96, 1)), space(1_000, u64::MAX));
    }
}
