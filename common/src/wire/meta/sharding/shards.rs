//! Messages about the metadata shards: which exist, where they run and how they are doing.

use crate::Result;
use crate::ids::{ServerId, ShardId};
use crate::wire::bounds;
use crate::wire::meta::MetaserverStatus;
use serde::{Deserialize, Serialize};

/// The limit on the members of a shard other than the first. More would only slow its commits down.
pub const SHARD_MEMBERS_MAX: usize = 9;

/// A request to the first shard about all shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardsOp {
    /// Open to all users. → `Table`
    Table,
    /// Begins to add a shard. It can be repeated. → `Table`
    Add {
        /// The number of the new shard, which must be the next one.
        shard: ShardId,
        /// The new shard's members. If there are none, the leader chooses up to three.
        #[serde(deserialize_with = "bounds::at_most::<_, _, SHARD_MEMBERS_MAX>")]
        on: Vec<ServerId>,
    },
    /// Begins to move a shard to other metaservers. → `Table`
    Move {
        /// The shard.
        shard: ShardId,
        /// The shard's members after the move.
        #[serde(deserialize_with = "bounds::at_most::<_, _, SHARD_MEMBERS_MAX>")]
        on: Vec<ServerId>,
    },
    /// Asks the leader of every shard. Open to all users. → `Status`
    Status,
    /// Drops the pending shard. It can be repeated. → `Table`
    Cancel(ShardId),
}

/// The reply to a [`ShardsOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ShardsReply {
    /// The shard table.
    Table(ShardTable),
    /// All shards in ascending order.
    Status(Vec<ShardStatus>),
}

/// The shards of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardTable {
    /// The shards that serve, by their numbers.
    pub shards: Vec<ShardInfo>,
    /// The next shard, until it has elected its first leader. Nothing is placed in it yet.
    pub pending: Option<ShardInfo>,
}

impl ShardTable {
    /// The number of shards that serve.
    pub fn count(&self) -> u32 {
        self.shards.len() as u32
    }

    /// A shard that serves.
    pub fn get(&self, shard: ShardId) -> Option<&ShardInfo> {
        self.shards.get(shard.0 as usize)
    }

    /// The shards that serve, followed by the pending one.
    pub fn with_pending(&self) -> impl Iterator<Item = (ShardId, &ShardInfo)> {
        (0..)
            .map(ShardId)
            .zip(self.shards.iter().chain(&self.pending))
    }
}

/// The metaservers of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardInfo {
    /// The voters of its Raft group, in ascending order. In a pending shard, the one that starts the group is first.
    pub members: Vec<ServerId>,
    /// The voters that it should have, in ascending order. They differ from `members` while the shard moves.
    pub target: Vec<ServerId>,
}

impl ShardInfo {
    /// Whether `server` has a replica of the shard, or is to get one.
    pub fn is_on(&self, server: ServerId) -> bool {
        self.members.contains(&server) || self.target.contains(&server)
    }
}

/// A shard and its condition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ShardStatus {
    /// The shard.
    pub shard: ShardId,
    /// The shard's metaservers.
    pub info: ShardInfo,
    /// The report of its leader, or why there is none.
    pub report: Result<ShardReport>,
}

/// The report of a shard's leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardReport {
    /// The leader.
    pub leader: ServerId,
    /// The members of the Raft group, with their progress.
    pub members: Vec<MetaserverStatus>,
    /// The shard's totals.
    pub totals: ShardTotals,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
}

/// A shard's part of the counts in [`Status`](crate::wire::meta::Status).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardTotals {
    /// The bytes of its files.
    pub bytes: u64,
    /// The number of the shard's inodes other than directories.
    pub files: u64,
    /// The number of the shard's directories.
    pub directories: u64,
    /// The number of the shard's open sessions.
    pub sessions: u64,
    /// Files without a name that wait to be purged.
    pub orphans: u64,
    /// Chunks that lost their last reference and are not pending delete yet.
    pub unreferenced_chunks: u64,
    /// Chunks pending delete on the dataservers.
    pub doomed_chunks: u64,
}
