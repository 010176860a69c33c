//! The commands in the Raft log. Each carries everything that is needed to apply it.
//!
//! Applying must be deterministic, so it uses no clock, randomness or floating point. The leader puts such values into
//! the command.

use crate::cluster::map_state::bootstrap::Bootstrap;
use crate::cluster::map_state::{balance, pool_changes, pools, retirement, split};
use crate::cluster::{accounts, certificates, copies, join, recovery, rotation};
use crate::contents::merge::Merged;
use crate::contents::{conversion, policies};
use crate::engine::sharding::shard_table;
use crate::format::step;
use crate::sessions::session;
use crate::shards::commit;
use quarry_common::Error;
use quarry_common::ids::{
    ChunkId, DiskId, Epoch, InodeId, PgId, PoolId, RequestNumber, ServerId, SessionId, Version,
};
use quarry_common::map::DiskState;
use quarry_common::time::Nanos;
use quarry_common::token::{Key, Receipt};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::gateway::{TokenChange, TokenId};
use quarry_common::wire::meta::{Caller, Complete, Op, OpReply, Registration, User};
use serde::{Deserialize, Serialize};

/// One command of a log entry. The entry has the time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Command {
    /// The greatest version that the asker has seen; the command's own version is beyond it.
    pub seen: Version,
    /// What to do.
    pub action: Action,
}

/// What a command does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Action {
    /// A client's change, applied exactly once. → `Op`
    Mutate {
        /// The session.
        session: SessionId,
        /// Its number within the session.
        number: RequestNumber,
        /// Answers below this number may be forgotten.
        answered_below: RequestNumber,
        /// As whom permissions are checked.
        caller: Caller,
        /// The change.
        op: Op,
    },
    /// Opens a session for a user. → `Session`
    OpenSession {
        /// The name in the certificate.
        user: String,
        /// The hash of the certificate, to which its capabilities are bound.
        certificate: [u8; 32],
    },
    /// Ends a session; its unnamed inodes become orphans. → `Nothing`
    EndSession {
        /// The session.
        session: SessionId,
        /// Its lease ran out (it is remembered as lost, so that its requests are *unknown*).
        lost: bool,
    },
    /// A session will commit nothing below these marks but the chunks named. → `Nothing`
    Mark {
        /// The session.
        session: SessionId,
        /// One a range.
        marks: Vec<(PoolId, ChunkId)>,
        /// Chunks below a mark that are still to be committed.
        open_chunks: Vec<(PoolId, ChunkId)>,
    },
    /// The first command of a cluster: `/`, the first pool, keys, metaservers, users. Does nothing
    /// when repeated. → `Nothing`
    Bootstrap(Bootstrap),
    /// The addresses of the metaservers changed. → `Nothing`
    SetMetaservers(Vec<(ServerId, String)>),
    /// A dataserver started; new disks get their ids. → `Registered`
    Register {
        /// The server, from its certificate.
        server: ServerId,
        /// What it said.
        registration: Registration,
        /// A random secret for its receipts, used if it has none yet.
        secret: [u8; 32],
    },
    /// The controller's decision about members: positions of some groups, valid only if the map
    /// is still at `epoch`. Members of a pool in use join as *filling*; holders of a group that is clean are forgotten.
    /// → `Nothing`
    Place {
        /// The map that it was computed from.
        epoch: Epoch,
        /// The pool.
        pool: PoolId,
        /// New members, one position a replica.
        rows: Vec<(PgId, Vec<Option<DiskId>>)>,
    },
    /// Adds a user and makes `/home/NAME`. → `Nothing`
    AddUser(User),
    /// A new capability key; older ones stay until `forget_below`. → `Nothing`
    AddCapabilityKey {
        /// The key: its number must be the next.
        key: Key,
        /// Keys below this number are forgotten.
        forget_below: quarry_common::ids::KeyNumber,
    },
    /// Empties orphans and removed trees, at most so many records. → `Collected`
    Purge {
        /// Orphans that may go: no session holds them, their lease has passed.
        orphans: Vec<InodeId>,
        /// Records (extents, entries) to be removed at most.
        records_max: u32,
        /// Bytes of files that are to go since disks are full: so much of what was removed and could be had back, the oldest first.
        room: u64,
    },
    /// Rules of a newer program from here on. → `Nothing`
    RaiseFeatureLevel(u32),
    /// A number for a new metaserver, never given out before. → `Metaserver`
    NumberMetaserver,
    /// Candidates for deletion: those that nothing refers to and nobody may commit are doomed. → `Doomed`
    Doom(Vec<(PoolId, ChunkId)>),
    /// A disk does not have these doomed chunks (any more): what no present member has is forgotten. Without a
    /// disk they are looked at again, since members changed. → `Forgotten`
    Gone {
        /// The disk.
        disk: Option<DiskId>,
        /// The chunks.
        chunks: Vec<(PoolId, ChunkId)>,
    },
    /// Members report a completed backfill. A report counts only if the member has not rejoined since. → `Nothing`
    Complete(Vec<Complete>),
    /// The controller's decision about disks, in one epoch. → `Nothing`
    SetDisks(Vec<(DiskId, DiskState)>),
    /// A client's change with receipts of former members, applied exactly once. → `Op`
    MutateConfirmed {
        /// The session.
        session: SessionId,
        /// Its number within the session.
        number: RequestNumber,
        /// Answers below this number may be forgotten.
        answered_below: RequestNumber,
        /// As whom permissions are checked.
        caller: Caller,
        /// The change, as the client sent it: what the number is bound to.
        op: Op,
        /// What the present members said of those chunks, in words of their own; or why they can not, which is then the
        /// answer.
        confirmed: Result<Vec<Receipt>, Error>,
    },
    /// So many milliseconds disks have been down by now, while somebody led; or that they are not any more. → `Nothing`
    NoteDown(Vec<(DiskId, Option<u64>)>),
    /// A chunk was made out of many small extents of a file, and takes their place. → `Nothing`
    Merge {
        /// The leader's own session, of whose range the chunk is.
        session: SessionId,
        /// What became one.
        merged: Merged,
    },
    /// Nothing of these files is to be merged, as their contents were at that version. → `Nothing`
    Whole(Vec<(InodeId, Version)>),
    /// A client has read these inodes at these times. → `Nothing`
    NoteRead {
        /// Who has.
        caller: Caller,
        /// What, and when.
        read: Vec<(InodeId, Nanos)>,
    },
    /// A schedule takes its snapshot, and drops those that it does not keep. → `Nothing`
    RunSchedule {
        /// The directory.
        dir: InodeId,
        /// The number of the schedule.
        number: Version,
        /// What it does.
        run: step::Run,
    },
    /// A snapshot of a schedule was backed up, or could not be. → `Nothing`
    NoteBackup {
        /// The directory.
        dir: InodeId,
        /// The number of the schedule.
        number: Version,
        /// The snapshot.
        backed_up: Result<Version, Error>,
    },
    /// `Bootstrap` and `RaiseFeatureLevel` in one step: how a new cluster starts. → `Nothing`
    BootstrapAt(Bootstrap, FeatureLevel),
    /// Changes users, groups or revocations. → `Nothing`
    Account(accounts::Change),
    /// Records an issued certificate. → `Nothing`
    Certificate(certificates::Change),
    /// Redeems a join token. → `Nothing`
    Join(join::Change),
    /// Replaces capability and receipt keys. → `Nothing`
    Rotate(rotation::Change),
    /// Records checkpoints, or a step of a restore. → `Nothing`
    Recovery(recovery::Change),
    /// Changes drains, removals and maintenance windows. → `Nothing`
    Retire(retirement::Change),
    /// Sets the targets of placement groups, or pauses the balancer. → `Nothing`
    Balance(balance::Change),
    /// Starts or stops a scrub, or sets its interval. → `Nothing`
    Scrub(quarry_common::wire::meta::scrub::ScrubChange),
    /// Corrects the counts that a recount found to be wrong. → `Nothing`
    CorrectCounts(crate::fsck::Corrections),
    /// Doubles the placement groups of a pool. → `Nothing`
    Split(split::Split),
    /// A step of a commit protocol. → `Commit`
    Commit(commit::Command),
    /// Reserves inode ids of this shard for transactions across shards. → `Inodes`
    ReserveInodes {
        /// How many.
        count: u32,
    },
    /// Answers a request that was planned across shards and changes nothing, unless it has an answer already. → `Op`
    Answer {
        /// The request.
        request: session::Request,
        /// Its result.
        answer: Result<OpReply, Error>,
    },
    /// Updates a shard's copy of the records that shard 0 owns. It needs no feature level, because the first copy sets
    /// that of a new shard. → `Nothing`
    Copies(copies::Change),
    /// Changes the shard table. → `Nothing`
    Shards(shard_table::Change),
    /// Creates an erasure pool, unless it exists. → `Nothing`
    CreatePool(pools::Create),
    /// Switches a chunk from replicas to fragments, or back. → `Nothing`
    Convert {
        /// The leader's own session, from whose range the new chunk is.
        session: SessionId,
        /// The old chunk and the new one.
        conversion: conversion::Conversion,
    },
    /// Changes the redundancy policies, or stores the progress of conversion. → `Nothing`
    Policies(policies::Change),
    /// Cancels a pending shard, or follows up on that. → `Nothing`
    ShardCancellation(crate::engine::sharding::cancellation::Step),
    /// Changes or removes a pool, or sets device classes. → `Nothing`
    #[doc(hidden)]
    Pools(pool_changes::Change),
    /// Changes the key of checkpoints, or how far back they are protected. → `Nothing`
    #[doc(hidden)]
    Protection(crate::cluster::protection::Change),
    /// Issues, renews or cancels a delegation token. → `Nothing`
    #[doc(hidden)]
    Token(TokenId, TokenChange),
    /// Adds a record to the audit log, and changes nothing. → `Nothing`
    #[doc(hidden)]
    Audit(crate::engine::audit::Event),
    /// Changes the record of a mirror. → `Nothing`
    #[doc(hidden)]
    Mirror(Box<quarry_common::wire::meta::mirror::MirrorChange>),
    /// Adopts the certificate authority that was created at this time, with a random seed for new keys. → `Nothing`
    #[doc(hidden)]
    AdoptAuthority(Nanos, [u8; 32]),
}

impl Action {
    /// The feature level from which this command may be proposed. A metaserver that cannot decode a command exits.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn level(&self) -> FeatureLevel {
        match self {
            Action::Account(accounts::Change::Request { change, .. }) => change.level(),
            Action::Token(..)
            | Action::Audit(_)
            | Action::Mirror(_)
            | Action::AdoptAuthority(..) => FeatureLevel::V3,
            Action::Account(_) | Action::Certificate(_) | Action::Join(_) | Action::Rotate(_) => {
                FeatureLevel::V2
            }
            Action::Mutate { op, .. } | Action::MutateConfirmed { op, .. } => op.level(),
            Action::Commit(_) | Action::ReserveInodes { .. } | Action::Answer { .. } => {
                FeatureLevel::V2
            }
            Action::Shards(_) | Action::Split(_) => FeatureLevel::V2,
            Action::Convert { .. } | Action::Policies(_) => FeatureLevel::V2,
            Action::Retire(_) | Action::CreatePool(_) => FeatureLevel::V2,
            Action::ShardCancellation(_) => FeatureLevel::V3,
            Action::Balance(_) => FeatureLevel::V2,
            Action::Pools(_) => FeatureLevel::V3,
            Action::CorrectCounts(_) => FeatureLevel::V2,
            Action::Protection(_) => FeatureLevel::V3,
            Action::Scrub(_) => FeatureLevel::V2,
            Action::Recovery(_) => FeatureLevel::V2,
            Action::OpenSession { .. }
            | Action::EndSession { .. }
            | Action::Mark { .. }
            | Action::Bootstrap(_)
            | Action::SetMetaservers(_)
            | Action::Register { .. }
            | Action::Place { .. }
            | Action::AddUser(_)
            | Action::AddCapabilityKey { .. }
            | Action::Purge { .. }
            | Action::RaiseFeatureLevel(_)
            | Action::NumberMetaserver
            | Action::Doom(_)
            | Action::Gone { .. }
            | Action::Complete(_)
            | Action::SetDisks(_)
            | Action::NoteDown(_)
            | Action::Merge { .. }
            | Action::Whole(_)
            | Action::NoteRead { .. }
            | Action::RunSchedule { .. }
            | Action::NoteBackup { .. }
            | Action::BootstrapAt(..)
            | Action::Copies(_) => FeatureLevel::V1,
        }
    }
}
