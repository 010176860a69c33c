//! Reports on transactions across shards that have not finished.

use crate::ids::ShardId;
use serde::{Deserialize, Serialize};

/// The most transactions that one shard reports. It lists the oldest.
pub const IN_DOUBT_MAX: usize = 1_000;

/// How far a transaction has come in one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The shard has voted yes, and holds the transaction's locks.
    Prepared,
    /// The shard has accepted a proposal to commit, and still holds the locks.
    PreCommitted,
    /// The shard has accepted a proposal to abort, and still holds the locks.
    PreAborted,
    /// The coordinator has committed, and some participants have not confirmed that they have too.
    Committed,
}

impl Phase {
    /// The name in tables and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Phase::Prepared => "prepared",
            Phase::PreCommitted => "pre-committed",
            Phase::PreAborted => "pre-aborted",
            Phase::Committed => "committed",
        }
    }
}

/// An unfinished transaction, as one of its participants sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InDoubt {
    /// The shard that started it.
    pub coordinator: ShardId,
    /// The transaction's number, which is unique for the coordinator.
    pub number: u64,
    /// All participants in ascending order, including the coordinator.
    pub participants: Vec<ShardId>,
    /// Whether it uses three-phase commit, and not two-phase commit.
    pub is_three_phase: bool,
    /// How far it has come in the reporting shard.
    pub phase: Phase,
    /// The time since the reporting shard prepared it, in milliseconds.
    pub age_ms: u64,
    /// The participants that the reporting shard needs and cannot reach. Empty if the transaction can finish now.
    pub waits_for: Vec<ShardId>,
}
