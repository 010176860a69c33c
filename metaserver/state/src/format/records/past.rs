//! The two encodings of [`InodeRecord::past`]: a list of snapshots, and from level 4 on a list of ranges.

use super::{Flags, InodeRecord};
use quarry_common::ids::{InodeId, Version};

/// The snapshots of one directory from `first` to `last`, both included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotRange {
    /// `None` for an entry of the older list, which is a single snapshot.
    pub(crate) dir: Option<InodeId>,
    pub(crate) first: Version,
    pub(crate) last: Version,
}

impl SnapshotRange {
    pub(crate) fn contains(&self, dir: InodeId, at: Version) -> bool {
        self.dir.is_none_or(|own| own == dir) && (self.first..=self.last).contains(&at)
    }
}

impl InodeRecord {
    /// The snapshots that hold the inode through former names. Some may have been deleted.
    pub(crate) fn past_ranges(&self) -> impl Iterator<Item = SnapshotRange> {
        let has_ranges = self.flags.has(Flags::PAST_RANGES);
        let entries = self.past.chunks_exact(if has_ranges { 3 } else { 1 });
        entries.map(|entry| match *entry {
            [dir, first, last] => SnapshotRange {
                dir: Some(InodeId(dir.0)),
                first,
                last,
            },
            _ => SnapshotRange {
                dir: None,
                first: entry[0],
                last: entry[0],
            },
        })
    }

    /// Stores ranges, each as its directory and its first and last snapshot.
    pub(crate) fn set_past_ranges(&mut self, ranges: &[(InodeId, Version, Version)]) {
        self.flags.set(Flags::PAST_RANGES, !ranges.is_empty());
        self.past = ranges
            .iter()
            .flat_map(|&(dir, first, last)| [Version(dir.0), first, last])
            .collect();
    }
}
