//! Requests from clients and dataservers to the metaservers, and their replies.

pub mod admin;
mod cluster;
mod history;
mod namespace;
pub mod op;
pub mod read;
mod route;
mod security;
mod sessions;
mod sharding;
mod storage;

#[doc(hidden)]
pub use cluster::{faults, protection};
pub use cluster::{recovery, servers, upgrade, workers};
pub use history::snapshot;
#[doc(hidden)]
pub use history::{backups, cursor, mirror};
#[doc(hidden)]
pub use namespace::direct;
#[doc(hidden)]
pub use namespace::{attachments, owners, settings};
pub use namespace::{attr, files, key_listing, object, quota, transaction};
pub use security::{account, certificate, dashboard, join, keys, read_encryption};
#[doc(hidden)]
pub use security::{machines, roles};
#[doc(hidden)]
pub use sessions::clients;
pub use sessions::{delegation, gateway, lock, push};
pub use sharding::{border, shards, txn};
pub use storage::{balance, convert, fsck, pools, retirement, scrub};
#[doc(hidden)]
pub use storage::{notices, usage};

pub use crate::deprecated::admin::*;
pub use admin::{
    AdminOp, DiskReport, DiskStatus, Heartbeat, HeartbeatReply, Liveness, Members,
    MetaserverStatus, NewMetaserver, PgStatus, RaftProgress, Registered, Registration,
    ServerStatus, Settings, Status, User,
};
pub use attr::{Attr, FileKind, NewMode, SetAttr, SetTime};
pub use cluster::leader::{leader_named, no_leader_because, no_leader_reason, not_leader};
pub use gateway::{
    CallKey, FileRange, GATEWAY_READS_MAX, GatewayAnswer, GatewayInfo, GatewayOp, GatewayRead,
    GatewayReply, LABEL_LEN_MAX, LAYOUT_XATTR, Layout, LeaseOp, SAMPLED_EXTENTS_MAX, WriteLease,
};
#[doc(hidden)]
pub use gateway::{Mover, PathEntry};
pub use history::removed::{Policy, Removed};
pub use history::schedule::{Plan, Schedule, ScheduleChange, When};
pub use lock::{HeldLock, Lock, LockWait};
pub use op::{
    Caller, CloneRange, Contents, Expectation, NewExtent, NodeKind, Op, OpReply, PLACEMENT_SPREAD,
    PLACEMENT_XATTR, Publish, Range, RangeGrant, RenameMode, Source, XattrMode,
};
pub use push::{
    ALL_NAMES, Changes, Push, PushReply, Release, SEARCH_RIGHT, Shown, Watched, left_by_op,
    shown_by_op, shown_by_read,
};
pub use read::{DirEntry, Extent, ExtentPage, ExtentSource, Page, Read, ReadReply, Resolved, View};
pub use snapshot::{Settled, Snapshot, SnapshotChange, SnapshotUsage, Touched};
pub use storage::coded::CodedChunk;
pub use transaction::{
    Condition, Destination, Expected, FileVersion, Outcome, Position, Removal, Staged, Step,
    Transaction,
};

use super::{Revision, bounds};
use crate::ids::{Epoch, InodeId, RequestNumber, ServerId, SessionId, ShardId, Version};
use crate::limits::ACCESSED_MAX;
use crate::map::diff::{MapDiff, MapQuery};
use serde::{Deserialize, Serialize};

/// A request on a `MetaRequests` stream. The reply is a [`MetaAnswer`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MetaRequest {
    /// The target shard.
    pub shard: ShardId,
    /// The greatest version that the caller has seen. The shard advances past it before it applies the request.
    pub seen: Version,
    /// The user that an admin acts for. Other callers leave it `None`.
    pub act_as: Option<Caller>,
    /// Tokens for the open files that the request concerns. At most 4 are considered.
    pub opened: Vec<crate::token::OpenFileToken>,
    /// The request itself.
    #[serde(deserialize_with = "bounds::of_message")]
    pub body: MetaBody,
}

/// The body of a request to a metaserver.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum MetaBody {
    /// Reads some state. Reply: `Read`.
    Read(Read),
    /// Changes the namespace exactly once. Reply: `Done`.
    Mutate {
        /// The session.
        session: SessionId,
        /// The number of this request, used once.
        number: RequestNumber,
        /// The caller has received the replies to all numbers below this one.
        answered_below: RequestNumber,
        /// The change.
        op: Op,
    },
    /// Opens a session. Reply: `Session`.
    OpenSession,
    /// Keeps a session alive. Reply: `Renewed`.
    RenewSession(Renewal),
    /// Ends a session and drops its unnamed inodes. Reply: `Renewed`.
    CloseSession(SessionId),
    /// Fetches what changed in the cluster map. Reply: `Map`.
    Map {
        /// The epoch that the caller has.
        since: Epoch,
        /// The `next` of the page before.
        from: Option<(crate::ids::PoolId, crate::ids::PgId)>,
    },
    /// An admin's request. Reply: `Admin`.
    Admin(AdminOp),
    /// From a dataserver that starts. Reply: `Registered`.
    Register(Registration),
    /// From a dataserver. Reply: `Heartbeat`, or `HeartbeatDiff` from revision 4 on.
    Heartbeat(Heartbeat),
    /// From a dataserver: lists the chunks that its disk should delete now. Reply: `Due`.
    Due {
        /// The disk.
        disk: crate::ids::DiskId,
        /// The `next` of the page before.
        from: Option<(crate::ids::PoolId, crate::ids::ChunkId)>,
    },
    /// From a dataserver: these chunks, which are pending delete, are not on its disk. Reply: `Noted`.
    Gone {
        /// The disk.
        disk: crate::ids::DiskId,
        /// The chunks.
        chunks: Vec<(crate::ids::PoolId, crate::ids::ChunkId)>,
    },
    /// From a dataserver: its disk has these chunks, which may be unreferenced. Reply: `Due`, with those to
    /// delete now.
    Has {
        /// The disk.
        disk: crate::ids::DiskId,
        /// The chunks.
        chunks: Vec<(crate::ids::PoolId, crate::ids::ChunkId)>,
    },
    /// From a dataserver that stops: marks its disks down without waiting for a timeout. Reply: `Noted`.
    Goodbye,
    /// From a client or dataserver: that dataserver does not respond. The leader verifies this itself. Reply:
    /// `Noted`.
    Suspect(ServerId),
    /// From a dataserver: these members have finished backfill. Stale reports are ignored. Reply: `Noted`.
    ReportComplete(Vec<Complete>),
    /// From a dataserver: lists a group's referenced chunks, if no holder can list them. Reply: `GroupChunks`.
    GroupChunks {
        /// The pool.
        pool: crate::ids::PoolId,
        /// The group.
        pg: crate::ids::PgId,
        /// Where the page begins: the `next` of the page before.
        from: Option<crate::ids::ChunkId>,
    },
    /// From a starting dataserver, before it touches its disks: the leader checks that the address is reachable and
    /// that no other process has its identity. Reply: `Noted`; `NotReached`, and `Configuration` to the second process.
    Introduce {
        /// `host:port` at which it is reached.
        address: String,
        /// Distinguishes it from another process with the same certificate.
        process: crate::ids::ProcessNumber,
    },
    /// Waits up to a second until a lock is available, in order of arrival. Reply: `LockTurn`; `Deadlock`.
    WaitForLock(LockWait),
    /// From a client: the times of its reads, from which the metaserver derives access times. Reply: `Noted`.
    Accessed(
        #[serde(deserialize_with = "bounds::at_most::<_, _, ACCESSED_MAX>")]
        Vec<(InodeId, crate::time::Nanos)>,
    ),
    /// From the holder of delegations: waits for a recall. Reply: `Recalled`.
    AwaitRecall(delegation::RecallPoll),
    /// From a metaserver: a message from one shard to the leader of another. Only metaservers decode it. Reply: `Shard`.
    Shard(bytes::Bytes),
    /// From a dataserver: like `GroupChunks`, with the CRCs of the fragments. Reply: `GroupCodedChunks`.
    GroupCodedChunks {
        /// The erasure pool.
        pool: crate::ids::PoolId,
        /// The group.
        pg: crate::ids::PgId,
        /// The first chunk of the page: the `next` of the previous one.
        from: Option<crate::ids::ChunkId>,
    },
    /// Like `Map`, for a part of the map and with only the changes to the topology. Reply: `MapDiff`.
    #[doc(hidden)]
    MapDiff(MapQuery),
    /// From a client with an invalidation stream: returns registrations.
    #[doc(hidden)]
    Release(Release),
    /// From a dataserver, at feature level 4: the state of its scrubbers. Reply: `Notices`.
    #[doc(hidden)]
    Poll(Vec<scrub::ScrubReport>),
    /// From a dataserver, at feature level 4: its disk has these chunks, which may be unknown. Reply: `Verdicts`.
    #[doc(hidden)]
    Unconfirmed {
        /// The disk.
        disk: crate::ids::DiskId,
        /// At most 1,000.
        chunks: Vec<(crate::ids::PoolId, crate::ids::ChunkId)>,
    },
    /// From a mount that holds locks: waits until another client is about to be refused one. Reply: `Contended`.
    #[doc(hidden)]
    AwaitContention(lock::ContentionPoll),
    /// At feature level 5: ends the session of a crashed process, and gives its locks and unnamed files to another session
    /// of the same certificate. Reply: `Inherited`.
    #[doc(hidden)]
    InheritSession { from: SessionId, to: SessionId },
}

impl MetaBody {
    /// The request for a page of the map. Unless the leader `has_diffs`, it ignores the scope.
    #[doc(hidden)]
    pub fn map(query: &MapQuery, has_diffs: bool) -> MetaBody {
        let MapQuery { since, from, .. } = *query;
        if has_diffs {
            MetaBody::MapDiff(query.clone())
        } else {
            MetaBody::Map { since, from }
        }
    }

    /// The oldest protocol revision whose metaservers can decode this request.
    pub fn revision(&self) -> Revision {
        match self {
            MetaBody::Admin(op) => op.revision(),
            MetaBody::Release(_) => Revision::V4,
            MetaBody::AwaitContention(_) | MetaBody::InheritSession { .. } => Revision::V5,
            MetaBody::AwaitRecall(_) | MetaBody::Shard(_) => Revision::V2,
            MetaBody::GroupCodedChunks { .. } => Revision::V2,
            MetaBody::Poll(_) | MetaBody::Unconfirmed { .. } => Revision::V4,
            MetaBody::MapDiff(_) => Revision::V4,
            MetaBody::Read(Read::Gateway {
                read: GatewayRead::Entries { .. } | GatewayRead::Listing { .. },
                ..
            }) => Revision::V4,
            MetaBody::Read(Read::Gateway {
                read: GatewayRead::Describe { .. } | GatewayRead::Leases { .. },
                ..
            }) => Revision::V3,
            MetaBody::Read(Read::Border {
                read: border::BorderRead::Path(cursor),
                ..
            }) if matches!(cursor.goal, border::Goal::Describe(_)) => Revision::V3,
            MetaBody::Read(Read::Gateway { .. } | Read::Files { .. } | Read::Border { .. }) => {
                Revision::V2
            }
            MetaBody::Read(Read::Quotas { .. } | Read::AllQuotas { .. }) => Revision::V2,
            MetaBody::Read(
                Read::Settings { .. } | Read::Redundancies | Read::ChangedRanges { .. },
            ) => Revision::V3,
            MetaBody::Read(Read::Owners { .. }) => Revision::V5,
            MetaBody::Mutate { op, .. } => op.revision(),
            _ => Revision::V1,
        }
    }
}

/// Reports that a backfilling member has every chunk that was sealed in its group before it joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Complete {
    /// The member.
    pub disk: crate::ids::DiskId,
    /// The pool.
    pub pool: crate::ids::PoolId,
    /// The group.
    pub pg: crate::ids::PgId,
    /// The epoch of the row under which the member listed the chunks. The report is ignored if the member has rejoined
    /// since.
    pub epoch: Epoch,
}

/// A chunk as it was committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedChunk {
    /// The chunk.
    pub chunk: crate::ids::ChunkId,
    /// The chunk's committed length in bytes.
    pub len: u32,
    /// The CRC of those bytes.
    pub crc: crate::checksum::Crc,
}

/// Keeps a session alive.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Renewal {
    /// The session.
    pub session: SessionId,
    /// Inodes it has open.
    pub open: Vec<InodeId>,
    /// Per range, in ascending order: chunks below this are committed or never will be,
    /// except those named in `open_chunks`.
    pub marks: Vec<(crate::ids::PoolId, crate::ids::ChunkId)>,
    /// Chunks below a mark that are still to be committed.
    pub open_chunks: Vec<(crate::ids::PoolId, crate::ids::ChunkId)>,
}

/// The reply to a [`MetaRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MetaAnswer {
    /// The version of the state from which the reply was computed.
    pub version: Version,
    /// The epoch of the map: a caller with an older one fetches the difference.
    pub epoch: Epoch,
    /// The reply, or why there is none.
    #[serde(deserialize_with = "bounds::of_message")]
    pub result: Result<MetaReply, crate::Error>,
    /// Invalidation state, for a client with an invalidation stream on the same connection. `None` if the
    /// metaserver knows of no such stream or does not know what the request changed; the client must then
    /// drop its cache.
    pub watched: Option<Watched>,
}

/// The body of a metaserver's reply.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum MetaReply {
    /// To a read.
    Read(ReadReply),
    /// To a mutation.
    Done(OpReply),
    /// To `OpenSession`.
    Session {
        /// The session.
        session: SessionId,
        /// The length of the lease in milliseconds. Renew well before it ends.
        lease_ms: u32,
    },
    /// To `RenewSession` and `CloseSession`.
    Renewed,
    /// To `Map`.
    Map(crate::map::MapUpdate),
    /// To an admin's request.
    Admin(admin::AdminReply),
    /// To `Register`.
    Registered(Registered),
    /// To `Heartbeat`.
    Heartbeat(HeartbeatReply),
    /// To `Gone`, `Goodbye`, `Suspect`, `ReportComplete`, `Introduce` and `Accessed`.
    Noted,
    /// To `Due` and `Has`: the chunks that the disk must delete.
    Due {
        /// At most 1,000.
        chunks: Vec<(crate::ids::PoolId, crate::ids::ChunkId)>,
        /// The next page comes after this one, if there is one.
        next: Option<(crate::ids::PoolId, crate::ids::ChunkId)>,
    },
    /// To `GroupChunks`: referenced chunks of the group, in the order of the state.
    GroupChunks {
        /// One page.
        chunks: Vec<CommittedChunk>,
        /// Where the next page begins, if there is one.
        next: Option<crate::ids::ChunkId>,
    },
    /// To `WaitForLock`: whether to try now, rather than keep waiting.
    LockTurn(bool),
    /// To `AwaitRecall`: the roots of the delegations to return, if any.
    Recalled(Vec<InodeId>),
    /// To `Shard`.
    Shard(bytes::Bytes),
    /// To `GroupCodedChunks`: referenced chunks of the group, in the order of the state.
    GroupCodedChunks {
        /// One page.
        chunks: Vec<CodedChunk>,
        /// Where the next page begins, if there is one.
        next: Option<crate::ids::ChunkId>,
    },
    /// To `MapDiff`.
    #[doc(hidden)]
    MapDiff(Box<MapDiff>),
    /// To `Heartbeat`, from revision 4 on.
    #[doc(hidden)]
    HeartbeatDiff {
        /// The first page of the changes to the map.
        map: Box<MapDiff>,
        /// The dataserver's keys.
        keys: admin::Keys,
    },
    /// To `Release::Offer`: the number with which to confirm it.
    #[doc(hidden)]
    Offered(u64),
    /// To `Poll`.
    #[doc(hidden)]
    Notices(notices::Notices),
    /// To `Unconfirmed`. The disk reports the chunks that are in neither list again later.
    #[doc(hidden)]
    Verdicts {
        /// The chunks that will not be forgotten before the disk has deleted them, as long as it is a member.
        confirmed: Vec<(crate::ids::PoolId, crate::ids::ChunkId)>,
        /// The chunks to delete now.
        unwanted: Vec<(crate::ids::PoolId, crate::ids::ChunkId)>,
    },
    /// To `AwaitContention`.
    #[doc(hidden)]
    Contended(Vec<lock::Contention>),
    /// To `InheritSession`: the locks of the new session, or `None` if the old one had already ended.
    #[doc(hidden)]
    Inherited(Option<Vec<(InodeId, Lock)>>),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksum::Crc;
    use crate::codec;
    use crate::error::Code;
    use crate::ids::FileOffset;
    use crate::ids::{ChunkId, PoolId};
    use crate::limits::{EXTENTS_PER_COMMAND_MAX, LIST_NAMES_MAX, XATTRS_MAX};
    use crate::token::Receipt;

    fn request(op: Op) -> Vec<u8> {
        codec::encode(&MetaRequest {
            shard: ShardId::FIRST,
            seen: Version::default(),
            act_as: None,
            opened: Vec::new(),
            body: MetaBody::Mutate {
                session: SessionId::default(),
                number: RequestNumber::default(),
                answered_below: RequestNumber::default(),
                op,
            },
        })
    }

    fn list(ops: Vec<Op>) -> Op {
        Op::List {
            expectations: Vec::new(),
            ops,
        }
    }

    fn refused(bytes: &[u8]) -> String {
        let error = codec::decode::<MetaRequest>("a request", bytes).unwrap_err();
        assert_eq!(error.code, Code::Malformed, "{error}");
        error.text
    }

    #[test]
    fn a_list_in_a_list_is_refused_while_it_is_read_however_deep_it_is() {
        let flat = request(list(vec![]));
        assert!(codec::decode::<MetaRequest>("a request", &flat).is_ok());
        let text = refused(&request(list(vec![list(vec![])])));
        assert!(text.contains("lists cannot be nested"), "{text}");
        // The last byte is the number of operations.
        let mut deep = flat[..flat.len() - 1].to_vec();
        deep.push(1);
        for _ in 0..100_000 {
            deep.extend_from_slice(&[18, 0, 1]);
        }
        refused(&deep);
        // A rejected request leaves no decoding state behind.
        assert!(codec::decode::<MetaRequest>("a request", &flat).is_ok());

        let answer = MetaAnswer {
            version: Version::default(),
            epoch: Epoch::default(),
            result: Ok(MetaReply::Done(OpReply::List(vec![OpReply::Nothing]))),
            watched: None,
        };
        let flat = codec::encode(&answer);
        assert_eq!(codec::decode("an answer", &flat), Ok(answer));
        // Without the reply in the list, and without the `None` of `watched`.
        let mut deep = flat[..flat.len() - 2].to_vec();
        for _ in 0..100_000 {
            deep.extend_from_slice(&[4, 1]);
        }
        let error = codec::decode::<MetaAnswer>("an answer", &deep).unwrap_err();
        assert_eq!(error.code, Code::Malformed, "{error}");
    }

    #[test]
    fn the_elements_of_a_request_are_bounded() {
        let op = Op::Unlink {
            parent: InodeId::ROOT,
            name: Vec::new(),
        };
        let extent = NewExtent {
            offset: FileOffset(0),
            len: 1,
            source: Source::Hole,
        };
        let receipt = Receipt {
            pool: PoolId(1),
            chunk: ChunkId(1),
            epoch: Epoch(1),
            len: 1,
            crc: Crc(1),
            macs: Vec::new(),
        };
        let expectation = Expectation::Inode {
            inode: InodeId::ROOT,
            modified_at: Version(1),
        };
        let extents = |count| vec![extent.clone(); count];
        let receipts = |count| vec![receipt.clone(); count];
        let commit = |extents, receipts| Op::CommitExtents {
            inode: InodeId::ROOT,
            extents,
            receipts,
            size: None,
            mtime: None,
        };
        let append = |extents, receipts| Op::Append {
            inode: InodeId::ROOT,
            extents,
            receipts,
            len: 1,
        };
        let publish = |xattrs, extents, receipts| {
            Op::Publish(Publish {
                parent: InodeId::ROOT,
                name: Vec::new(),
                mode: 0.into(),
                mtime: None,
                replace: true,
                xattrs: vec![(Vec::new(), Vec::new()); xattrs],
                contents: Contents::Extents {
                    size: 1,
                    extents,
                    receipts,
                },
            })
        };
        type Of<'a> = &'a dyn Fn(usize) -> Op;
        let lists: [(&str, usize, Of<'_>); 9] = [
            ("operations", LIST_NAMES_MAX, &|count| {
                list(vec![op.clone(); count])
            }),
            ("expectations", LIST_NAMES_MAX, &|count| Op::List {
                expectations: vec![expectation.clone(); count],
                ops: Vec::new(),
            }),
            ("extents", EXTENTS_PER_COMMAND_MAX, &|count| {
                commit(extents(count), Vec::new())
            }),
            ("receipts", EXTENTS_PER_COMMAND_MAX, &|count| {
                commit(Vec::new(), receipts(count))
            }),
            ("extents to append", EXTENTS_PER_COMMAND_MAX, &|count| {
                append(extents(count), Vec::new())
            }),
            ("receipts to append", EXTENTS_PER_COMMAND_MAX, &|count| {
                append(Vec::new(), receipts(count))
            }),
            ("attributes", XATTRS_MAX, &|count| {
                publish(count, Vec::new(), Vec::new())
            }),
            ("extents to publish", EXTENTS_PER_COMMAND_MAX, &|count| {
                publish(0, extents(count), Vec::new())
            }),
            ("receipts to publish", EXTENTS_PER_COMMAND_MAX, &|count| {
                publish(0, Vec::new(), receipts(count))
            }),
        ];
        for (what, most, of) in lists {
            let some = codec::decode::<MetaRequest>("a request", &request(of(most)));
            assert!(some.is_ok(), "{what}");
            // Logs may hold entries that predate this limit.
            let more = of(most + 1);
            let stored = codec::encode(&more);
            assert!(codec::decode::<Op>("a command", &stored).is_ok(), "{what}");
            let text = refused(&request(more));
            assert!(text.contains(&format!("at most {most}")), "{what}: {text}");
        }
    }
}
