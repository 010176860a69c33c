//! Messages about directories that are mirrored to or from another cluster. They need feature level 3.

#![expect(missing_docs, reason = "the doc of a type explains its plain fields")]

use crate::ids::{ClusterId, InodeId, Version};
use crate::time::Nanos;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::time::Duration;

/// The start of the names of a mirror's snapshots.
pub const SNAPSHOT_PREFIX: &str = "mirror-";

/// One end of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    pub cluster: ClusterId,
    pub dir: InodeId,
    /// For messages only, because the directory can move.
    pub path: Vec<u8>,
}

impl Site {
    /// Identifies the mirror between two directories, whatever its direction.
    pub fn mirror_id(&self, other: &Site) -> u64 {
        let mut ends = [self, other].map(|site| crate::codec::encode(&(site.cluster, site.dir)));
        ends.sort();
        let hash = blake3::hash(&ends.concat());
        hash.as_bytes()[..6]
            .iter()
            .fold(0, |id, byte| id << 8 | u64::from(*byte))
    }
}

/// A cluster's record of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    pub here: Site,
    pub peer: Site,
    /// Counts the changes of the record.
    pub serial: u64,
    pub created: Nanos,
    /// The target has all changes from before this time, by this cluster's clock.
    pub synced: Option<Nanos>,
    pub max_lag: Duration,
    /// Why the latest round failed. Only admins get it, because it can name files.
    pub error: Option<String>,
    /// `None` at the source.
    pub target: Option<Target>,
}

impl Mirror {
    pub fn id(&self) -> u64 {
        self.here.mirror_id(&self.peer)
    }

    /// The age of the newest complete copy, or of the mirror if there is none.
    pub fn lag(&self, now: Nanos) -> Duration {
        now.since(self.synced.unwrap_or(self.created))
    }
}

/// The part of a [`Mirror`] that only the target has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The fencing token. Only a request with this claim can change the directory.
    pub token: u64,
    /// The process that has set the token.
    pub runner: u64,
    /// The incarnation of the source cluster.
    pub incarnation: u16,
    /// Whether the directory may have changes of its own that no snapshot has yet.
    pub has_own_changes: bool,
    pub is_promoting: bool,
    pub round: Option<Round>,
}

/// A round that has begun to change the target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// The source's and the target's snapshots of the state from which it started. `None` for a full copy.
    pub base: Option<(Version, Version)>,
    /// The name of the snapshot that it copies.
    pub name: String,
    pub began: Nanos,
}

/// Sets or removes the record of a mirror. It fails with `Changed` unless the stored one has the serial `expected`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorChange {
    pub id: u64,
    pub expected: Option<u64>,
    pub record: Option<Mirror>,
}

/// A message with notes ends after the one that reaches this many bytes.
pub const NOTES_PAGE_LEN: usize = 128 << 10;

/// A value that a mirror or `user sync` stores in a cluster, to tell later which side has changed. It needs level 4.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerNote(pub Vec<u8>);

/// All mirrors of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirrors {
    pub now: Nanos,
    pub all: Vec<Mirror>,
}

/// The ranges in which a file may differ from its state in another snapshot, in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedRanges {
    pub data: Vec<Range<u64>>,
    /// None of them crosses a multiple of 64 MiB.
    pub holes: Vec<Range<u64>>,
    /// The offset at which the next page starts. After the last page, it is the size of the file.
    pub end: u64,
}
