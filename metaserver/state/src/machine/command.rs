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
    ChunkId, DiskId, Epoch, InodeId, PgId, PoolId, RequestNumber, ServerId, SessionId, Uid, Version,
};
use quarry_common::map::DiskState;
use quarry_common::time::Nanos;
use quarry_common::token::{Key, Receipt};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::cursor::CursorPath;
use quarry_common::wire::meta::gateway::{TokenChange, TokenId};
use quarry_common::wire::meta::{Caller, Complete, Op, OpReply, Registration, User};
use serde::{Deserialize, Serialize};

/// One command of a log entry. The entry has the time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Command {
    /// The highest version that the client has seen. The command gets a higher one.
    pub seen: Version,
    /// The action to apply.
    pub action: Action,
}

/// The action of a command. An arrow names its reply.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Action {
    /// A client's change, applied exactly once. → `Op`
    Mutate {
        /// The session.
        session: SessionId,
        /// The request's number within the session.
        number: RequestNumber,
        /// The client acknowledges the replies below this number.
        answered_below: RequestNumber,
        /// The identity for permission checks.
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
        /// Whether its lease expired. It is then remembered, so that a retry gets its cached reply or learns whether it
        /// may have been applied.
        lost: bool,
    },
    /// A session promises to commit no chunk below these marks, except `open_chunks`. → `Nothing`
    Mark {
        /// The session.
        session: SessionId,
        /// One mark per range.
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
        /// The dataserver's registration request.
        registration: Registration,
        /// A random secret for its receipts, used if it has none yet.
        secret: [u8; 32],
    },
    /// The controller assigns the members of some placement groups. Valid only if the map is still at `epoch`. New
    /// members of a pool in use start as backfilling, and a clean group drops its holders. → `Nothing`
    Place {
        /// The map that it was computed from.
        epoch: Epoch,
        /// The pool.
        pool: PoolId,
        /// The new members, with one position per replica.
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
    /// Purges orphans and removed trees, up to a limit on records. → `Collected`
    Purge {
        /// The orphans to purge: no session holds them, and their lease has expired.
        orphans: Vec<InodeId>,
        /// The limit on the records (extents, entries) to remove.
        records_max: u32,
        /// The bytes to free because disks are full, by purging restorable files early, oldest first.
        room: u64,
    },
    /// Raises the feature level for all later commands. → `Nothing`
    RaiseFeatureLevel(u32),
    /// A number for a new metaserver, never given out before. → `Metaserver`
    NumberMetaserver,
    /// Marks each candidate for deletion if it is unreferenced and no session can commit it. → `Doomed`
    Doom(Vec<(PoolId, ChunkId)>),
    /// A disk reports these chunks, which are pending deletion, as deleted or absent. A pending delete is dropped once
    /// no current member has the chunk. Without a disk, they are rechecked after a change of members. → `Forgotten`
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
        /// The request's number within the session.
        number: RequestNumber,
        /// The client acknowledges the replies below this number.
        answered_below: RequestNumber,
        /// The identity for permission checks.
        caller: Caller,
        /// The change as the client sent it, because the request number is bound to its hash.
        op: Op,
        /// Receipts for those chunks that the current members signed, or the error that prevented this, which becomes
        /// the reply.
        confirmed: Result<Vec<Receipt>, Error>,
    },
    /// Records each disk's downtime in milliseconds, counted while there was a leader. `None` clears it. → `Nothing`
    NoteDown(Vec<(DiskId, Option<u64>)>),
    /// Replaces many small extents of a file with the chunk that they were merged into. → `Nothing`
    Merge {
        /// The leader's own session, which owns the chunk's id.
        session: SessionId,
        /// The result of the merge.
        merged: Merged,
    },
    /// Records that these files had no extents to merge at these versions of their contents. → `Nothing`
    Whole(Vec<(InodeId, Version)>),
    /// A client has read these inodes at these times. → `Read`
    NoteRead {
        /// The reader.
        caller: Caller,
        /// The inodes and their access times.
        read: Vec<(InodeId, Nanos)>,
    },
    /// A schedule takes its snapshot, and drops those that it does not keep. → `Nothing`
    RunSchedule {
        /// The directory.
        dir: InodeId,
        /// The number of the schedule.
        number: Version,
        /// The snapshot to take and those to drop.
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
        /// The request's result.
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
        /// The leader's own session, which owns the new chunk's id.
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
    /// Sets or removes notes about other clusters. → `Nothing`
    #[doc(hidden)]
    PeerNotes(Vec<(Vec<u8>, Option<quarry_common::wire::meta::mirror::PeerNote>)>),
    /// Purges deleted entries early, given their keys in the list of expiries. → `Nothing`
    #[doc(hidden)]
    PurgeDeleted(Vec<Vec<u8>>),
    /// Several `Register` commands, in one epoch.
    #[doc(hidden)]
    RegisterAll(Vec<(ServerId, Registration, [u8; 32])>),
    /// Changes the host labels of dataservers, unless the topology is newer than this epoch. → `Nothing`
    #[doc(hidden)]
    SetHosts(Epoch, Vec<(ServerId, String)>),
    /// Moves the locks and unnamed inodes of a session to another, and ends it. → `Nothing`
    #[doc(hidden)]
    InheritSession { from: SessionId, to: SessionId },
    /// Records the path of a user's cursor. → `Nothing`
    #[doc(hidden)]
    BindCursor(Uid, CursorPath),
}

impl Action {
    /// The feature level from which this command may be proposed. A metaserver that cannot decode a command exits.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn level(&self) -> FeatureLevel {
        match self {
            Action::Account(accounts::Change::Request { change, .. }) => change.level(),
            Action::PeerNotes(_) => FeatureLevel::V4,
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
            Action::PurgeDeleted(_) | Action::RegisterAll(_) => FeatureLevel::V4,
            Action::Pools(_) => FeatureLevel::V3,
            Action::SetHosts(..) | Action::InheritSession { .. } => FeatureLevel::V5,
            Action::BindCursor(..) => FeatureLevel::V6,
            Action::CorrectCounts(_) => FeatureLevel::V2,
            Action::Protection(_) => FeatureLevel::V3,
            Action::Scrub(_) => FeatureLevel::V2,
            Action::Recovery(recovery::Change::NoteMount { .. }) => FeatureLevel::V4,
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
