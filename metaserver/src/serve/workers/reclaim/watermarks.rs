//! Decides from the disks' free space whether writes are about to fail, and how much must be freed to prevent that.
//!
//! A client passes over the placement groups that have a full disk. A pool is therefore below a watermark only if too
//! few of its groups are above it with all their disks.

use crate::controller::balance::critical_free;
use quarry_common::ids::DiskId;
use quarry_common::limits::{CHUNK_LEN_MAX, kept_from_clients, kept_from_copies};
use std::collections::{BTreeMap, BTreeSet};

/// A client tries 24 groups. It soon knows this many full disks, and then picks each group among 32 candidates.
const AVOIDED_DISKS_MAX: usize = 12;

/// One group in this many must have space. The first value applies if clients can avoid the full disks, the second if
/// they have to rely on chance.
const OPEN_WHEN_AVOIDED: usize = 32;
const OPEN_BY_CHANCE: usize = 3;

/// The total and free bytes of the disks that are up.
pub(super) type Disks = BTreeMap<DiskId, (u64, u64)>;

/// The free bytes below which garbage is deleted early.
pub(super) fn low(total: u64) -> u64 {
    2 * critical_free(total)
}

/// Whether a pool is certainly above a watermark if `open` of its `groups` are.
pub(super) fn are_enough(open: usize, groups: usize) -> bool {
    open > groups / OPEN_BY_CHANCE
}

/// The free bytes below which the largest chunk does not fit.
fn full(total: u64) -> u64 {
    kept_from_clients(total) + u64::from(CHUNK_LEN_MAX)
}

/// The free bytes at which purging stops.
fn target(total: u64) -> u64 {
    kept_from_copies(total).max(full(total) + kept_from_clients(total))
}

/// The space that a pool lacks, in bytes of files that are spread evenly over its groups.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Shortage {
    /// The disks on which more space would help.
    pub disks: BTreeSet<DiskId>,
    /// The bytes to free at a time.
    pub wanted: u64,
    /// The bytes after which small writes succeed.
    pub to_write: u64,
    /// The bytes after which any write succeeds or, if it does already, the shortage is over.
    pub to_next_mark: u64,
    /// The pool's groups, and the positions that `disks` have in them.
    groups: u64,
    positions: u64,
}

impl Shortage {
    /// Converts bytes on [`Shortage::disks`] to bytes of files.
    pub fn file_bytes(&self, stored: u64) -> u64 {
        stored
            .saturating_mul(self.groups)
            .div_ceil(self.positions.max(1))
    }
}

/// The writable groups of one pool.
pub(super) struct PoolSpace<'a> {
    disks: &'a Disks,
    groups: Vec<Vec<DiskId>>,
    /// The number of groups of each disk.
    positions: BTreeMap<DiskId, u64>,
}

impl<'a> PoolSpace<'a> {
    pub fn new(disks: &'a Disks, mut groups: Vec<Vec<DiskId>>) -> PoolSpace<'a> {
        let mut positions = BTreeMap::new();
        for group in &mut groups {
            group.retain(|disk| disks.contains_key(disk));
            for disk in group {
                *positions.entry(*disk).or_default() += 1;
            }
        }
        PoolSpace {
            disks,
            groups,
            positions,
        }
    }

    /// For each disk that has less free than `mark(total, free)`, the bytes of files that must go until it has that.
    fn lacking_by_disk(&self, mark: impl Fn(u64, u64) -> u64) -> BTreeMap<DiskId, u64> {
        let lacking = self.positions.iter().map(|(disk, positions)| {
            let (total, free) = self.disks[disk];
            let bytes = mark(total, free).saturating_sub(free);
            (
                *disk,
                bytes.saturating_mul(self.groups.len() as u64) / positions,
            )
        });
        lacking.filter(|(_, bytes)| *bytes > 0).collect()
    }

    /// The bytes of files that must go until enough groups are above a mark.
    fn lacking(&self, mark: impl Fn(u64, u64) -> u64) -> u64 {
        let by_disk = self.lacking_by_disk(mark);
        let one_in = match by_disk.len() {
            0 => return 0,
            1..=AVOIDED_DISKS_MAX => OPEN_WHEN_AVOIDED,
            _ => OPEN_BY_CHANCE,
        };
        let of_group = |group: &Vec<DiskId>| {
            let lacking = group.iter().filter_map(|disk| by_disk.get(disk));
            lacking.copied().max().unwrap_or(0)
        };
        let mut by_group: Vec<u64> = self.groups.iter().map(of_group).collect();
        *by_group
            .select_nth_unstable((self.groups.len() - 1) / one_in)
            .1
    }

    pub fn is_low(&self) -> bool {
        self.lacking(|total, _| low(total)) > 0
    }

    /// The shortage, if the pool is below the critical watermark.
    pub fn shortage(&self) -> Option<Shortage> {
        let to_critical = self.lacking(|total, _| critical_free(total));
        if to_critical == 0 {
            return None;
        }
        let wanted = self.lacking(|total, free| {
            if free < critical_free(total) {
                // On a small disk the target is far away.
                target(total).min(free + total / 10)
            } else {
                0
            }
        });
        let mut positions = self.positions.clone();
        let refusing = self.lacking_by_disk(|total, _| kept_from_clients(total));
        positions.retain(|disk, _| {
            let (total, free) = self.disks[disk];
            free < critical_free(total) && refusing.get(disk).is_none_or(|bytes| *bytes <= wanted)
        });
        Some(Shortage {
            wanted,
            to_write: self.lacking(|total, _| kept_from_clients(total)),
            to_next_mark: match self.lacking(|total, _| full(total)) {
                0 => to_critical,
                to_full => to_full,
            },
            groups: self.groups.len() as u64,
            positions: positions.values().sum(),
            disks: positions.into_keys().collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERCENT: u64 = 10_000_000_000;

    /// Assesses a pool with a group on every three adjacent disks, which have these percentages free.
    fn assess(free: &[u64]) -> (bool, Option<Shortage>) {
        let spaces = free.iter().map(|free| (100 * PERCENT, free * PERCENT));
        let mut disks: Disks = (0..).map(DiskId).zip(spaces).collect();
        let count = disks.len() as u32;
        // A full disk of another pool.
        disks.insert(DiskId(count), (100 * PERCENT, 0));
        let groups =
            (0..count).map(|first| (first..first + 3).map(|at| DiskId(at % count)).collect());
        let pool = PoolSpace::new(&disks, groups.collect());
        (pool.is_low(), pool.shortage())
    }

    #[test]
    fn garbage_goes_before_deleted_files() {
        assert_eq!(assess(&[16, 50, 50]), (false, None));
        assert_eq!(assess(&[14, 50, 50]), (true, None));
        let shortage = assess(&[7, 50, 50]).1.unwrap();
        assert_eq!((shortage.wanted / PERCENT, shortage.to_write), (3, 0));
        assert_eq!(shortage.disks, [DiskId(0)].into());
    }

    #[test]
    fn full_disks_that_clients_can_pass_over_are_no_shortage() {
        assert_eq!(assess(&[0, 50, 50, 50]), (false, None));
        assert_eq!(assess(&[[0; 50], [50; 50]].concat()), (false, None));
        assert!(assess(&[&[0; 90][..], &[50; 10]].concat()).1.is_some());
    }

    #[test]
    fn the_groups_that_lack_the_least_decide() {
        let shortage = assess(&[0, 7, 7, 7]).1.unwrap();
        assert_eq!((shortage.wanted / PERCENT, shortage.to_write), (4, 0));
        assert_eq!(shortage.disks, [1, 2, 3].map(DiskId).into());
        assert_eq!(shortage.file_bytes(9), 4);
        assert_eq!(assess(&[1, 50, 50]).1.unwrap().to_write, 4 * PERCENT);
    }

    #[test]
    fn background_copies_stop_before_deleted_files_are_purged() {
        for total in [400 << 20, 768 << 20, 4 << 30, 20 << 40] {
            assert!((critical_free(total)..low(total)).contains(&kept_from_copies(total)));
        }
    }
}
