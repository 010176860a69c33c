//! The interface to Raft that the rest of the metaserver uses.

use crate::batcher::Origin;
use crate::types::Pending;
use bytes::Bytes;
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::{self as wire, RaftProgress};
use quarry_common::{Code, Error};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The id and address of the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The metaserver.
    pub id: ServerId,
    /// The leader's `host:port`, as the members know it.
    pub address: String,
}

/// A member of a Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMember {
    /// The metaserver.
    pub id: ServerId,
    /// Where the others reach it: `host:port`.
    pub address: String,
    /// Whether it votes, or is still catching up.
    pub votes: bool,
}

/// The error for a request that only the leader can serve.
pub fn not_leader(leader: Option<&Leader>) -> Error {
    wire::not_leader(leader.map(|leader| (leader.id, leader.address.as_str())))
}

/// The metrics of a Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metrics {
    /// The term, which grows with every election.
    pub term: u64,
    /// The leader, if it is known.
    pub leader: Option<ServerId>,
    /// Whether this metaserver leads.
    pub is_leader: bool,
    /// Index of the last entry of the log.
    pub last_log: Option<u64>,
    /// Index of the last entry in the state.
    pub applied: Option<u64>,
    /// Index of the last entry in the newest snapshot. A restart replays only later entries.
    pub snapshot: Option<u64>,
    /// Index of the last entry that was purged from the log.
    pub purged: Option<u64>,
    /// Bytes in the log since that snapshot began.
    pub log_len: u64,
}

/// Orders the commands of one shard by consensus.
pub trait Consensus: Send + Sync + 'static {
    /// Appends a command to the replicated log, and returns its reply once it is durable and applied.
    ///
    /// Fails with `NotLeader`, whose text names the leader, with `Overloaded` if the queue is full, with `TooBig`, and
    /// with `Stopping` or `Disconnected` if the outcome is unknown.
    fn propose(&self, command: Bytes) -> Pending<'_, Bytes>;

    /// Like [`Consensus::propose`], for a client's mutation, which may overtake the queued mutations of other sessions.
    #[doc(hidden)]
    fn propose_from(&self, _origin: Option<Origin>, command: Bytes) -> Pending<'_, Bytes> {
        self.propose(command)
    }

    /// Returns once this metaserver has confirmed its leadership after the call began, and has applied every command
    /// that was acknowledged before the call. A read that follows is therefore linearizable. Waiting callers share one
    /// barrier. Fails as [`Consensus::propose`] does.
    fn read_barrier(&self) -> Pending<'_, ()>;

    /// The leader, if it is known. A removed metaserver returns one of the remaining voters instead.
    fn leader(&self) -> Option<Leader>;

    /// Whether [`Consensus::leader`] has been silent for an election timeout.
    fn is_leader_silent(&self) -> bool {
        false
    }

    /// Why no leader can be elected, and the remedy, if this metaserver hears of none and knows the reason.
    fn election_obstacle(&self) -> Option<String> {
        None
    }

    /// One warning for each member that is damaged, being rebuilt or out of space.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// Steps down in favour of the voter `to`. Succeeds at once if that is this leader, and otherwise when this
    /// metaserver has stepped down: another voter may still win the election.
    ///
    /// Fails with `NotLeader`, with `NotFound`, and with `Busy` or `NotSupported` if `to` cannot take over now.
    fn transfer_leader(&self, _to: ServerId) -> Pending<'_, ()> {
        let text = "this group cannot transfer its leadership";
        Box::pin(std::future::ready(Err(Error::new(
            Code::NotSupported,
            text,
        ))))
    }

    /// The term in which this metaserver serves as the leader. Soft state is valid only while this value is unchanged.
    /// It also becomes `None` when no majority has replied within the quorum timeout.
    fn leading(&self) -> watch::Receiver<Option<u64>>;

    /// The members as this metaserver knows them.
    fn members(&self) -> Vec<GroupMember>;

    /// The log index of the current membership entry.
    fn members_at(&self) -> Option<u64>;

    /// Adds a metaserver as a learner, which need not be running yet. It receives the log, and becomes a voter once it
    /// has caught up (see [`Consensus::settle_members`]). Only the leader can add, promote or remove members.
    fn add_member(&self, id: ServerId, address: String) -> Pending<'_, ()>;

    /// Announces this metaserver's address to the group, if it has changed. Fails with `Unreachable` if no leader was
    /// reached, and with `WrongRole` if this metaserver was removed.
    fn announce<'a>(&'a self, address: &'a str) -> Pending<'a, ()>;

    /// Removes a member. Fails with `NotFound`, and with `Busy` unless a majority of the remaining voters is running
    /// and has caught up. A leader that removes itself steps down afterwards.
    fn remove_member(&self, id: ServerId) -> Pending<'_, ()>;

    /// Completes a membership change that an earlier leader began, or promotes one learner that has caught up. Call it
    /// periodically.
    fn settle_members(&self) -> Pending<'_, ()>;

    /// The progress of each member that replies within a second.
    fn standings(&self) -> Pending<'_, Vec<(ServerId, RaftProgress)>>;

    /// Whether this metaserver leads and has applied all entries that earlier leaders committed. The result may be
    /// stale: only a read barrier confirms the leadership.
    fn is_leader(&self) -> bool;

    /// Makes a snapshot of everything applied so far, after which the log before it may be purged.
    fn snapshot(&self) -> Pending<'_, ()>;

    /// Stops Raft, flushes the state, and returns when the log and the state are no longer in use. Pending requests
    /// fail with `Stopping`.
    fn stop(&self) -> Pending<'_, ()>;

    /// Figures for status pages.
    fn metrics(&self) -> Metrics;
}
