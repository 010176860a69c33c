//! The replies to commands. Sessions store them in encoded form.

use super::quota_demand::Demand;
use crate::protocol::{Horizon, Status};
use bytes::Bytes;
use quarry_common::ids::{DiskId, InodeId, ServerId, SessionId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::OpReply;
use quarry_common::{Error, Result};
use serde::{Deserialize, Serialize};

/// The result of a command, which is returned in encoded form.
pub type Answer = Result<Reply, Error>;

/// The reply to a successful command.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// Done.
    Nothing,
    /// To `Mutate`. A `Range` has a capability without a MAC, which the leader adds.
    Op(OpReply),
    /// To `OpenSession`.
    Session(SessionId),
    /// To `Register`: the id of each disk, in the order of the registration.
    Registered(Vec<DiskId>),
    /// To `Purge`: its progress.
    Collected {
        /// The orphans of the command that are now purged completely.
        purged: Vec<InodeId>,
        /// Whether work may remain: the record limit was reached, or removed trees await purging.
        more: bool,
        /// The file bytes that were retained for the removed names that this command dropped.
        freed: u64,
    },
    /// To `NumberMetaserver`.
    Metaserver(ServerId),
    /// To `Doom`: the number of chunks newly marked for deletion.
    Doomed(u32),
    /// To `Gone`: the number of pending deletes that were completed.
    Forgotten(u32),
    /// To `NoteRead`: the inodes whose access time changed.
    Read(Vec<InodeId>),
    /// To `Mutate`: it was not run, because it depends on the delegations with these roots.
    Recall(Vec<InodeId>),
    /// To any command: it was not run, because it involves other shards.
    NeedsTransaction,
    /// To `Mutate`: it was not run, because a prepared transaction has locked something that it needs.
    Locked,
    /// To `Mutate` and `Answer`: a transaction for this request is under way, and may commit.
    Pending,
    /// To `ReserveInodes`: the first id.
    Inodes(InodeId),
    /// To `Commit`.
    Commit(Response),
    /// To `Mutate`, from feature level 3 on: it was not run, because it exceeds this shard's shares of these quotas.
    #[doc(hidden)]
    NeedsQuota(Vec<Demand>),
    /// To `RegisterAll`: the disks of each dataserver, or why it was refused.
    #[doc(hidden)]
    RegisteredAll(Vec<Result<Vec<DiskId>>>),
}

/// The reply to a [`Command`](crate::shards::commit::Command).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// The first of the reserved numbers.
    Reserved(u64),
    /// The participant votes yes.
    Voted {
        /// The version of its prepare.
        version: Version,
        /// The participant's clock when it voted.
        time: Nanos,
    },
    /// The participant votes no.
    Vetoed(Veto),
    /// The participant's state.
    Status {
        /// The state, and whether the command changed it.
        status: Status,
        /// The encoded answer to the client if this command committed the part, and otherwise empty.
        answer: Bytes,
    },
    /// The horizon in the state.
    Horizon(Horizon),
}

impl From<Status> for Response {
    fn from(status: Status) -> Response {
        let answer = Bytes::new();
        Response::Status { status, answer }
    }
}

/// Why a shard votes no.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Veto {
    /// Another transaction holds a conflicting lock.
    Locked,
    /// Another transaction for the same request is under way, and may commit.
    Pending,
    /// The part depends on the delegations with these roots, which this shard's leader must recall.
    Recall(Vec<InodeId>),
    /// A fact no longer holds, a step was refused, or the part is too large.
    Refused(Error),
    /// The request was answered before, or its session does not admit it. This is the answer.
    Answered(Result<OpReply>),
}
