//! The points at which tests can stop a coordinator.

use quarry_common::ids::ShardId;
use std::fmt;

/// A message that a coordinator is about to send. Its other messages go ahead while this one is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultPoint {
    /// The prepare for a participant, which may be the coordinator's own shard.
    Prepare(ShardId),
    /// The pre-commit for a participant.
    PreCommit(ShardId),
    /// The commit for a participant.
    Commit(ShardId),
    /// The answer to the client.
    Answer,
}

impl fmt::Display for FaultPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FaultPoint::Prepare(shard) => write!(f, "prepare-{shard}"),
            FaultPoint::PreCommit(shard) => write!(f, "pre-commit-{shard}"),
            FaultPoint::Commit(shard) => write!(f, "commit-{shard}"),
            FaultPoint::Answer => f.write_str("answer"),
        }
    }
}
