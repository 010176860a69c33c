//! The results of a check.

use quarry_common::erasure::FragmentIndex;
use quarry_common::error::Error;
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::wire::meta::fsck::{FileUse, WrongCount};
use std::collections::BTreeMap;

/// A result of [`Client::fsck`](crate::Client::fsck), passed on as soon as it is known.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum FsckEvent<'a> {
    /// A replica is missing, short, corrupt or misplaced.
    Replica(&'a BadReplica),
    /// A count is wrong.
    Count(&'a CountProblem),
    /// A file uses a chunk with a problem.
    File(&'a AffectedFile),
    /// More chunks have been checked.
    Progress(&'a FsckReport),
}

/// The kind of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ProblemKind {
    /// A count in the metadata is wrong.
    WrongCount,
    /// A disk did not answer.
    Unchecked,
    /// A replica that should exist does not.
    Missing,
    /// A replica that the placement group lacks is on a disk outside of it.
    Misplaced,
    /// A replica has fewer bytes than were committed.
    Short,
    /// A replica is damaged, or has other bytes than were committed.
    Corrupt,
}

impl ProblemKind {
    /// The stable name for JSON output.
    pub fn name(self) -> &'static str {
        match self {
            ProblemKind::WrongCount => "wrong_count",
            ProblemKind::Unchecked => "unchecked",
            ProblemKind::Missing => "missing",
            ProblemKind::Misplaced => "misplaced",
            ProblemKind::Short => "short",
            ProblemKind::Corrupt => "corrupt",
        }
    }
}

/// A problem with one replica or fragment.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BadReplica {
    /// The problem.
    pub kind: ProblemKind,
    /// The chunk's pool.
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
    /// In an erasure pool, the fragment that has the problem. The lengths are then the fragment's.
    pub fragment: Option<FragmentIndex>,
    /// The replica's disk. `None` if the placement group has no disk for it.
    pub disk: Option<DiskId>,
    /// The committed length of the chunk.
    pub len: u32,
    /// The length of a short replica.
    pub found_len: Option<u32>,
    /// Whether it was repaired, and read again afterwards.
    pub repaired: bool,
    /// Why its repair failed.
    pub repair_error: Option<Error>,
}

/// A wrong count.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CountProblem {
    /// The count.
    pub wrong: WrongCount,
    /// Whether it was corrected, and was right in a later recount.
    pub repaired: bool,
}

/// The state of an affected file, from the least to the most serious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum FileState {
    /// All problems of the file's chunks were repaired.
    Repaired,
    /// A chunk has a wrong reference count.
    Miscounted,
    /// The file can be read, but a chunk has a bad replica or fragment.
    Degraded,
    /// A chunk's placement group has no good replica or too few fragments, but silent or other disks may have them.
    Unavailable,
    /// A chunk has no intact replica on any disk, or too few intact fragments.
    Lost,
}

impl FileState {
    /// The stable name for JSON output.
    pub fn name(self) -> &'static str {
        match self {
            FileState::Repaired => "repaired",
            FileState::Miscounted => "miscounted",
            FileState::Degraded => "degraded",
            FileState::Unavailable => "unavailable",
            FileState::Lost => "lost",
        }
    }
}

/// A file that uses a chunk with a problem.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AffectedFile {
    /// The file, with the chunk that determines its state.
    pub file: FileUse,
    /// The file's state.
    pub state: FileState,
    /// The problem of that chunk.
    pub cause: ProblemKind,
}

/// A disk that did not answer.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UncheckedDisk {
    /// The chunks about which it did not answer.
    pub replicas: u64,
    /// The error of a request to it.
    pub error: Error,
}

/// The totals of a check.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct FsckReport {
    /// The chunks that were checked.
    pub chunks: u64,
    /// The bytes in the checked chunks, without replication.
    pub bytes: u64,
    /// The bad replicas and wrong counts that were found.
    pub problems: u64,
    /// How many of them were repaired.
    pub repaired: u64,
    /// The number of affected files in each state.
    pub files: BTreeMap<FileState, u64>,
    /// The disks that did not answer.
    pub unchecked: BTreeMap<DiskId, UncheckedDisk>,
    /// Chunks that looked wrong, but whose placement group changed during every attempt to confirm that.
    pub unsettled_chunks: u64,
    /// Whether more counts are wrong than were listed.
    pub more_wrong_counts: bool,
    /// Why the leader refused to correct counts.
    pub count_repair_error: Option<Error>,
}

impl FsckReport {
    /// Whether everything was checked, and no problem remains.
    pub fn is_clean(&self) -> bool {
        self.problems == self.repaired
            && self.unchecked.is_empty()
            && self.unsettled_chunks == 0
            && !self.more_wrong_counts
    }
}
