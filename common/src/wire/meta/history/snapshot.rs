//! Directory snapshots.

use crate::ids::{InodeId, Version};
use crate::time::Nanos;
use serde::{Deserialize, Serialize};

/// A read-only image of a directory tree at one version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The directory.
    pub dir: InodeId,
    /// The version at which it was taken, which is also its id: microseconds since 1970, or slightly more.
    pub at: Version,
    /// The snapshot's name, under `.snapshot` of the directory.
    pub name: Vec<u8>,
    /// Total size of the files in the snapshot.
    pub bytes: u64,
    /// The number of entries other than directories.
    pub files: u64,
    /// The number of directories.
    pub directories: u64,
    /// Named holds. The snapshot cannot be deleted until all are released.
    pub holds: Vec<String>,
    /// The snapshot cannot be deleted before this time. Zero means that it is not locked.
    pub locked_until: Nanos,
    /// The schedule that took it.
    pub schedule: Option<Version>,
}

impl Snapshot {
    /// When it was taken.
    pub fn taken_at(&self) -> Nanos {
        self.at.time()
    }
}

/// A change to a snapshot's properties. Its contents never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotChange {
    /// Renames the snapshot.
    Rename(Vec<u8>),
    /// Adds a named hold.
    Hold(String),
    /// Releases a named hold.
    LetGo(String),
    /// Prevents deletion until this time. A lock can be extended but not shortened.
    LockUntil(Nanos),
    /// Deletes the snapshot and the data that only it references.
    Delete,
}

/// An inode or name that was modified between two snapshots. It may have been changed back.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Touched {
    /// An inode of the older snapshot whose attributes, contents or extended attributes changed, or that was
    /// deleted.
    Inode(InodeId),
    /// A directory entry that was added, removed or replaced.
    Name(InodeId, Vec<u8>),
}

/// Bytes of file data that only snapshots reference.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotUsage {
    /// For each snapshot, its version and the bytes that deleting only that snapshot would free.
    pub alone: Vec<(Version, u64)>,
    /// The bytes that deleting all snapshots of the directory would free.
    pub together: u64,
}

/// A directory that has its own snapshots, schedules or policy, or an ancestor of one. Replacing the
/// directory would lose them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settled {
    /// The directory.
    pub dir: InodeId,
    /// Whether it has snapshots.
    pub snapshots: bool,
}
