//! The messages between metaservers, on `Raft` request streams and `RaftSnapshot` bulk streams.
//!
//! A request is an encoded [`RaftRequest`], and its reply an encoded `Result<RaftReply, Error>`. A snapshot is a
//! [`SnapshotHead`] followed, for each file, by a [`FileHead`], the file's bytes and a [`FileEnd`]. After the last file
//! the receiver replies with a [`SnapshotAnswer`]. All headers are bulk stream messages.

use crate::election::Report;
use crate::sync_times::SyncReport;
use crate::types::{LogId, NodeId, SnapshotMeta, Types};
use openraft::Vote;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use quarry_common::Result;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::wire::Revision;
use quarry_common::wire::meta::RaftProgress;
use serde::{Deserialize, Serialize};

/// A request to another member of a group.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RaftRequest {
    pub(crate) shard: ShardId,
    pub(crate) call: RaftCall,
}

/// The requests between members.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RaftCall {
    /// The leader's entries, or a heartbeat. Reply: `Append`.
    Append(AppendEntriesRequest<Types>),
    /// A candidate asks for a vote. Reply: `Vote`.
    Vote(VoteRequest<NodeId>),
    /// Asks for the receiver's view of the membership. Reply: `Members`.
    Members,
    /// Asks for the receiver's Raft progress. Reply: `Standing`.
    Standing,
    /// The caller has moved to this address. Only the leader records it in the log. Reply: `Done`.
    Moved(String),
    /// A pre-vote: asks whether the receiver would vote for the caller, before the caller campaigns. Reply:
    /// `WouldVote`.
    WouldVote {
        /// The last entry of the caller's log.
        end: Option<LogId>,
        /// A leader that the caller knows to be dead, because its host reported a closed port.
        gone: Option<NodeId>,
    },
    /// Asks for the receiver's condition and its knowledge of the caller's log. Reply: `Report`.
    Report,
    /// The caller led with this vote, and has stepped down in favour of the receiver. Reply: `Done`.
    TakeOver(Vote<NodeId>),
    /// Like `Report`, with the speed of its disk. Reply: `ReportWithSyncs`.
    ReportWithSyncs,
    /// From feature level 5 on: asks how many commands the receiver has rejected. Reply: `Rejections`.
    Rejections,
}

impl RaftCall {
    /// The oldest protocol revision whose metaservers can decode this request.
    pub(crate) fn revision(&self) -> Revision {
        match self {
            RaftCall::Report | RaftCall::TakeOver(_) => Revision::V2,
            RaftCall::ReportWithSyncs => Revision::V3,
            _ => Revision::V1,
        }
    }
}

/// The replies between members.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RaftReply {
    /// To `Append`.
    Append(AppendEntriesResponse<NodeId>),
    /// To `Vote`.
    Vote(VoteResponse<NodeId>),
    /// To `Members`.
    Members {
        /// The index of the entry with these members.
        at: Option<u64>,
        /// The voters and learners.
        members: Vec<ServerId>,
    },
    /// To `Standing`.
    Standing(RaftProgress),
    /// To `Moved` and `TakeOver`.
    Done,
    /// To `WouldVote`.
    WouldVote(bool),
    /// To `Report`.
    Report(Box<Report>),
    /// To `ReportWithSyncs`.
    ReportWithSyncs(Box<Report>, SyncReport),
    /// To `Rejections`: the last applied index, and the count up to it.
    Rejections(Option<u64>, u64),
}

/// The header that precedes the files of a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    pub(crate) shard: ShardId,
    /// The leader's vote.
    pub(crate) vote: Vote<NodeId>,
    /// The snapshot's last entry and membership.
    pub(crate) meta: SnapshotMeta,
    /// How many files follow.
    pub(crate) files: u32,
    /// Bytes in all of them.
    pub(crate) len: u64,
}

/// The header that precedes the bytes of a file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FileHead {
    pub(crate) name: String,
    /// The file's length in bytes.
    pub(crate) len: u64,
}

/// The trailer that follows the bytes of a file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FileEnd {
    pub(crate) crc: Crc,
}

/// The receiver's vote after it has installed the snapshot, or because it has seen a greater one.
pub(crate) type SnapshotAnswer = Result<Vote<NodeId>>;
