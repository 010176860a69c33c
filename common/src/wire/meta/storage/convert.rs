//! Requests about redundancy policies, and about the conversion between replicas and erasure coding.

use crate::erasure::Scheme;
use crate::ids::InodeId;
use serde::{Deserialize, Serialize};

/// The limit on the directories with a redundancy policy of their own.
pub const POLICIES_MAX: usize = 4_096;

/// How the files below a directory are stored once they are cold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RedundancyPolicy {
    /// Nothing is converted. Data that was converted earlier stays as it is.
    Replicas,
    /// Data is converted to erasure coding.
    Erasure {
        /// The scheme, for which there must be a pool.
        scheme: Scheme,
        /// The time since the data was written, in seconds.
        after_seconds: u32,
    },
}

/// A policy, and the directory on which it is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryPolicy {
    /// The directory.
    pub dir: InodeId,
    /// The directory's redundancy policy.
    pub policy: RedundancyPolicy,
}

/// A request about conversion, to shard 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConvertOp {
    /// Reports the progress and the space saved. Open to all users. → `Status`
    Status,
    /// The policy in effect for a directory. Open to all users. → `Policy`
    Policy(InodeId),
    /// Sets or removes a directory's policy. Open to its owner. → `Done`
    SetPolicy {
        /// The directory.
        dir: InodeId,
        /// The policy, or `None` to inherit.
        policy: Option<RedundancyPolicy>,
    },
    /// Converts a tree back, and replaces its policies by [`RedundancyPolicy::Replicas`]. → `Done`
    ToReplicas(InodeId),
    /// Sets the percentage of the time in which conversion runs while clients are active. 0 pauses it. → `Done`
    SetPace(u8),
    /// Reports the data that conversion leaves replicated. Open to all users. → `Skipped`
    #[doc(hidden)]
    Skipped,
}

/// The reply to a [`ConvertOp`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConvertReply {
    /// The request succeeded.
    Done,
    /// The state of conversion.
    Status(ConvertStatus),
    /// The policy of the directory, or of its nearest ancestor that has one.
    Policy(Option<DirectoryPolicy>),
    /// The sum over all shards, or `None` unless the leader of each has counted its part.
    #[doc(hidden)]
    Skipped(Option<Skipped>),
}

/// Whether conversion is running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConvertState {
    /// The latest pass has ended.
    #[default]
    Idle,
    /// A pass is running, or a changed policy has not been examined yet.
    Converting,
    /// The pace is 0.
    Paused,
    /// The metadata was restored, and an admin has not confirmed that yet.
    Held,
}

/// The progress of conversion, summed over all shards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConvertStatus {
    /// Whether it is running.
    pub state: ConvertState,
    /// The percentage of the time in which it runs while clients are active.
    pub pace_percent: u8,
    /// The chunks that are stored as fragments.
    pub converted_chunks: u64,
    /// The original bytes of the converted chunks.
    pub converted_bytes: u64,
    /// The bytes of all their fragments.
    pub fragment_bytes: u64,
    /// How many more bytes their replicas would take.
    pub saved_bytes: u64,
    /// The bytes that the running pass has yet to convert. A chunk of several files may count more than once.
    pub due_bytes: u64,
    /// The bytes under a policy that are too young, are still being written, or wait for extent merging.
    pub waiting_bytes: u64,
    /// The chunks that the latest pass could not convert. The next pass tries them again.
    pub failed_chunks: u64,
    /// The latest failure, until nothing is left to convert.
    pub last_error: Option<String>,
    /// All policies.
    pub policies: Vec<DirectoryPolicy>,
    /// The directories that are being converted back.
    pub converting_back: Vec<InodeId>,
}

/// The bytes under an erasure policy that stay replicated, by reason. Shared bytes count once for each file.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Skipped {
    /// In files that store less than 4 MiB.
    pub small_files: u64,
    /// In chunks that are too short to save space, and that combining would duplicate.
    pub shared_chunks: u64,
    /// In chunks that are too short to save space, and have too little replicated data nearby to be combined with.
    pub isolated_chunks: u64,
}

impl Skipped {
    /// The bytes of each reason, with its name in JSON and in metrics.
    pub fn by_reason(self) -> [(&'static str, u64); 3] {
        [
            ("small_files", self.small_files),
            ("shared_chunks", self.shared_chunks),
            ("isolated_chunks", self.isolated_chunks),
        ]
    }

    /// The bytes of all reasons.
    pub fn total(self) -> u64 {
        let bytes = self.by_reason().map(|(_, bytes)| bytes);
        bytes.into_iter().fold(0, u64::saturating_add)
    }

    /// The sum of two counts.
    pub fn plus(self, other: Skipped) -> Skipped {
        Skipped {
            small_files: self.small_files.saturating_add(other.small_files),
            shared_chunks: self.shared_chunks.saturating_add(other.shared_chunks),
            isolated_chunks: self.isolated_chunks.saturating_add(other.isolated_chunks),
        }
    }
}
