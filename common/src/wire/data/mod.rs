//! Messages to dataservers, from clients and from other dataservers.
//!
//! Small operations are [`DataRequest`]s on a request stream. A chunk above 64 KiB is written or read on its
//! own bulk stream, which carries a [`WriteChunk`] or [`ReadChunk`] header (`u16` little-endian length, then
//! bincode) followed by frames.

pub mod batch;
pub mod fragment;
pub mod frame;
pub mod inspect;
#[doc(hidden)]
pub mod on_behalf;
#[doc(hidden)]
pub mod probe;
#[doc(hidden)]
pub mod slice;
pub mod tcp;
pub mod ticket;

use crate::checksum::Crc;
use crate::codec;
use crate::error::Error;
use crate::ids::{ChunkId, DiskId, Epoch, PgId, PoolId};
use crate::token::{Capability, CertificateHash, FragmentReceipt, MemberMac};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use ticket::FileTicket;

/// The chunk to write and the capability for it; common to bulk and small writes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WriteTarget {
    /// The target disk on the receiving server.
    pub disk: DiskId,
    /// The pool.
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The epoch of its group's row in the writer's map.
    pub pg_epoch: Epoch,
    /// The right to write it.
    pub capability: Capability,
    /// The client that holds the capability, if a dataserver forwards the write. Ignored from other senders.
    pub on_behalf_of: Option<CertificateHash>,
}

/// The header of a `WriteChunk` stream. The receiver answers with [`WriteReply`]s.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WriteChunk {
    /// The chunk and its capability.
    pub target: WriteTarget,
    /// An upper bound on the chunk's length.
    pub capacity: u32,
}

/// A reply on a `WriteChunk` stream (`u16` little-endian length, then bincode).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum WriteReply {
    /// `len` bytes with that CRC are durable on this member and on all after it.
    Ack {
        /// Bytes from the start of the chunk.
        len: u32,
        /// The CRC of the first `len` bytes.
        crc: Crc,
        /// Whether it answers a `Seal`.
        sealed: bool,
        /// The signatures of this member and of all after it, in pipeline order.
        macs: Vec<MemberMac>,
    },
    /// The write has failed. Acknowledged bytes remain durable.
    Failed {
        /// The member that failed, if it is known.
        disk: Option<DiskId>,
        /// The cause.
        error: Error,
    },
}

/// The header of a `ReadChunk` stream. The receiver answers with a [`ReadReply`] and `Data` frames.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReadChunk {
    /// The target disk on the receiving server.
    pub disk: DiskId,
    /// The pool.
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The right to read it.
    pub capability: Capability,
    /// The offset of the first byte to read.
    pub offset: u32,
    /// The number of bytes to read, at least 1.
    pub len: u32,
}

/// The reply to a [`ReadChunk`], before the frames (`u16` little-endian length, then bincode).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ReadReply {
    /// Frames follow for bytes `start` to `end`: the requested range, extended to whole blocks.
    Data {
        /// A multiple of the block length.
        start: u32,
        /// Exclusive; a multiple of the block length or the end of the chunk.
        end: u32,
        /// The length of the chunk on this disk.
        chunk_len: u32,
    },
    /// Nothing follows.
    Failed(Error),
}

/// A request to a dataserver on a request stream.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum DataRequest {
    /// Writes and seals a chunk of at most 64 KiB. Reply: [`DataReply::Written`].
    WriteSmall {
        /// The chunk and its capability.
        target: WriteTarget,
        /// The whole chunk.
        data: Bytes,
        /// The CRC of the data, computed by the client.
        crc: Crc,
    },
    /// Reads at most 256 KiB. Reply: [`DataReply::Data`].
    Read(ReadChunk),
    /// Asks for the state of a disk's replica. Reply: [`DataReply::Chunk`].
    Stat {
        /// The disk.
        disk: DiskId,
        /// The pool.
        pool: PoolId,
        /// The chunk.
        chunk: ChunkId,
        /// The right to read it.
        capability: Capability,
    },
    /// Asks for a ticket for a short-circuit read. Reply: [`DataReply::FileTicket`].
    FileTicket {
        /// The disk.
        disk: DiskId,
        /// The pool.
        pool: PoolId,
        /// The chunk.
        chunk: ChunkId,
        /// The right to read it.
        capability: Capability,
    },
    /// From a backfilling dataserver: lists a disk's chunks in some groups. The disk adopts the caller's
    /// epochs before it lists, and rejects older ones with `OldMap`. Reply: [`DataReply::Listed`].
    List(ListChunks),
    /// From the leader: confirm, as a current member, that the chunk is durable with this length and CRC,
    /// fetching it first if necessary. Reply: [`DataReply::Written`] with one MAC, for `epoch`.
    Confirm {
        /// The target disk on the receiving server.
        disk: DiskId,
        /// The pool.
        pool: PoolId,
        /// The chunk.
        chunk: ChunkId,
        /// The epoch of its group's row now.
        epoch: Epoch,
        /// The length that is to be committed.
        len: u32,
        /// The CRC of those bytes.
        crc: Crc,
    },
    /// From the leader: a liveness check. Reply: [`DataReply::Pong`].
    Ping,
    /// From a reader that received corrupt bytes: the disk verifies its replica, and replaces it if it is bad. Reply:
    /// [`DataReply::Pong`], before the verification.
    Verify {
        /// The disk.
        disk: DiskId,
        /// The pool.
        pool: PoolId,
        /// The chunk.
        chunk: ChunkId,
        /// The right to read it.
        capability: Capability,
    },
    /// From the leader to the head of a group: build a chunk from parts of others. Reply: [`DataReply::Merged`].
    Merge(MergeChunk),
    /// Checks or repairs replicas; from protocol revision 2 on. Reply: [`DataReply::Inspected`].
    Inspect(inspect::Inspect),
    /// Writes or reads many small chunks on one disk; from protocol revision 2 on. Reply: [`DataReply::Batch`].
    Batch(batch::Batch),
    /// Asks for the right to open a TCP connection; from protocol revision 2 on. Reply: [`DataReply::TcpTicket`].
    TcpTicket,
    /// Reads or checks a fragment of an erasure-coded chunk; from protocol revision 2 on.
    Fragment(fragment::FragmentRequest),
    /// From the leader: encode a chunk, store its fragments and verify them; from protocol revision 2 on. Reply:
    /// [`DataReply::Converted`].
    Convert(fragment::ConvertChunk),
    /// From a server: asks a disk to admit background work; from protocol revision 4 on.
    #[doc(hidden)]
    Budget(BudgetClaim),
    /// Tests disks or a link; from protocol revision 5 on.
    #[doc(hidden)]
    Probe(probe::Probe),
}

impl DataRequest {
    /// An encoded [`DataRequest::Ping`], for liveness checks.
    pub fn ping() -> Bytes {
        codec::encode(&DataRequest::Ping).into()
    }
}

/// A job's claim on a disk's budget for background work.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetClaim {
    pub disk: DiskId,
    /// The bytes that the job will read or write there.
    pub len: u32,
    /// The percentage of the time that such work gets under heavy client load.
    pub pace: u8,
    /// Whether the dataserver should hold the request for a few seconds before it refuses.
    pub may_wait: bool,
}

/// Asks a dataserver to build a chunk from parts of others, for extent merging.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MergeChunk {
    /// The target disk on the receiving server: the head of the new chunk's group.
    pub disk: DiskId,
    /// The pool.
    pub pool: PoolId,
    /// The new chunk.
    pub chunk: ChunkId,
    /// The epoch of its group's row now.
    pub epoch: Epoch,
    /// The capabilities to read the parts, one per pool.
    pub capabilities: Vec<Capability>,
    /// The parts, in order.
    pub parts: Vec<MergePart>,
}

/// A part of a merged chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MergePart {
    /// Bytes of a chunk.
    Chunk {
        /// The pool.
        pool: PoolId,
        /// The chunk.
        chunk: ChunkId,
        /// The offset in that chunk.
        offset: u32,
        /// The length in bytes.
        len: u32,
    },
    /// Bytes that were stored inline in the metadata.
    Inline(Bytes),
}

impl MergePart {
    /// The length in bytes.
    pub fn len(&self) -> u64 {
        match self {
            MergePart::Chunk { len, .. } => u64::from(*len),
            MergePart::Inline(bytes) => bytes.len() as u64,
        }
    }

    /// Whether the part is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Asks for the chunks of some groups on one disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ListChunks {
    /// The target disk on the receiving server.
    pub disk: DiskId,
    /// The pool.
    pub pool: PoolId,
    /// The groups, ascending, each with the epoch of its row in the lister's map.
    pub groups: Vec<(PgId, Epoch)>,
    /// Where the page begins: the `next` of the page before.
    pub from: Option<(PgId, ChunkId)>,
}

/// A replica in any state, including open ones with their durable length, and quarantined ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedChunk {
    /// The chunk.
    pub chunk: ChunkId,
    /// The state of the replica.
    pub info: ReplicaInfo,
}

/// The longest [`DataRequest::Read`]; more goes on a bulk stream.
pub const SMALL_READ_LEN_MAX: u32 = 256 << 10;

/// The longest message of either direction on a dataserver's request stream.
pub const DATA_MESSAGE_LEN_MAX: usize = 512 << 10;

/// The reply to a [`DataRequest`], sent as `Result<DataReply, Error>`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum DataReply {
    /// The chunk is durable on this member and on all after it.
    Written {
        /// One MAC per member, in pipeline order.
        macs: Vec<MemberMac>,
    },
    /// The requested range, extended to whole blocks.
    Data {
        /// A multiple of the block length.
        start: u32,
        /// The length of the chunk on this disk.
        chunk_len: u32,
        /// One CRC per block.
        crcs: Vec<Crc>,
        /// The blocks.
        data: Bytes,
    },
    /// The state of the replica; `None` if the disk has none.
    Chunk(Option<ReplicaInfo>),
    /// `None` if the client must read over the network, for now or for this chunk: small chunks have no file of their
    /// own, and open ones no final length.
    FileTicket(Option<FileTicket>),
    /// A page of chunks, ordered by group, and in it by the bits of the chunk's hash in reverse.
    Listed {
        /// The chunks.
        chunks: Vec<(PgId, ListedChunk)>,
        /// Where the next page begins, if there is one.
        next: Option<(PgId, ChunkId)>,
    },
    /// To `Ping` and `Verify`.
    Pong,
    /// The chunk is durable on the disk that was asked.
    Merged {
        /// The length of the merged chunk.
        len: u32,
        /// The CRC of its bytes.
        crc: Crc,
        /// The disk's signature of the receipt.
        word: MemberMac,
    },
    /// To `Inspect`.
    Inspected(inspect::Inspected),
    /// To `Batch`.
    Batch(batch::BatchReply),
    /// To `TcpTicket`.
    TcpTicket(tcp::TcpTicket),
    /// All fragments are durable, and were read back and verified.
    Converted(FragmentReceipt),
    /// To `Budget`: `None` if the job may start, and otherwise when to ask again.
    #[doc(hidden)]
    Budget(Option<std::time::Duration>),
    /// To `Probe::Server`.
    #[doc(hidden)]
    ProbedServer(Box<probe::ServerProbe>),
    /// To `Probe::Link`.
    #[doc(hidden)]
    ProbedLink(probe::ProbeOutcome),
}

/// The length, CRC and state of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaInfo {
    /// Durable bytes.
    pub len: u32,
    /// The CRC of the durable bytes.
    pub crc: Crc,
    /// The replica's state.
    pub state: ReplicaState,
}

/// The state of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    /// Being written.
    Open,
    /// Complete and immutable.
    Sealed,
    /// Corrupt and in quarantine.
    SetAside,
}
