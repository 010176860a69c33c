//! The record formats of the `history`, `covers` and `snapshots` families.

use super::records::{Record, UsageRecord};
use quarry_common::ids::{InodeId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Snapshot;
use serde::{Deserialize, Serialize};

/// `history`: an old value of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryRecord {
    /// The snapshots that hold its inode, or did when it was replaced.
    pub cover: CoverId,
    /// The record is visible in the cover's snapshots from this version on.
    pub since: Version,
    /// The version of the record.
    pub modified_at: Version,
    /// The record. `None` means that the name did not exist; such values are no longer written, but may still be
    /// stored.
    pub value: Option<Vec<u8>>,
}

impl Record for HistoryRecord {
    const WHAT: &'static str = "a history record";
}

/// `covers`: a list of snapshots that share history records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoverRecord {
    /// The versions of the snapshots, ascending; some may be deleted by now.
    pub snapshots: Vec<Version>,
}

impl Record for CoverRecord {
    const WHAT: &'static str = "a cover";
}

/// `snapshots`: a snapshot. The key has its directory and its version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRecord {
    /// The snapshot's name.
    pub name: Vec<u8>,
    /// The directory's usage when the snapshot was taken.
    pub usage: UsageRecord,
    /// The names of the holds that prevent its deletion.
    pub holds: Vec<String>,
    /// The time before which the snapshot cannot be deleted. Zero means no lock.
    pub locked_until: Nanos,
    /// The schedule that took it.
    pub schedule: Option<Version>,
}

impl Record for SnapshotRecord {
    const WHAT: &'static str = "a snapshot";
}

impl SnapshotRecord {
    /// The snapshot as it is reported to clients.
    pub fn told(self, dir: InodeId, at: Version) -> Snapshot {
        let UsageRecord {
            bytes,
            files,
            directories,
            ..
        } = self.usage;
        Snapshot {
            dir,
            at,
            name: self.name,
            bytes: u64::try_from(bytes).unwrap_or(u64::MAX),
            files,
            directories,
            holds: self.holds,
            locked_until: self.locked_until,
            schedule: self.schedule,
        }
    }
}

/// Names a cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CoverId {
    /// The newest of its snapshots when it was made.
    pub newest: Version,
    /// XXH3-64 of the list, incremented until it collides with no other list.
    pub hash: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(record: &impl Record) -> String {
        let bytes = record.to_bytes();
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// These bytes are on every metaserver's disk: a change is a new version.
    #[test]
    fn formats_are_pinned() {
        let cover = CoverId {
            newest: Version(3),
            hash: 4,
        };
        let old = HistoryRecord {
            cover,
            since: Version(5),
            modified_at: Version(6),
            value: Some(vec![7]),
        };
        // version, cover: newest and hash, since, modified at, present, length, value
        assert_eq!(hex(&old), "010304050601".to_owned() + "0107");
        let snapshots = vec![Version(2), Version(300)];
        assert_eq!(hex(&CoverRecord { snapshots }), "010202fb2c01");
        let snapshot = SnapshotRecord {
            name: b"a".to_vec(),
            usage: UsageRecord {
                bytes: 1,
                files: 2,
                directories: 3,
                removed: 4,
            },
            holds: vec!["b".into()],
            locked_until: Nanos(-1),
            schedule: Some(Version(7)),
        };
        // version, name, bytes, files, directories, removed, one hold, locked until, schedule
        assert_eq!(hex(&snapshot), "01016101020304010162".to_owned() + "010107");
    }
}
