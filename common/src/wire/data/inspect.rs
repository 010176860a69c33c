//! Requests that check and repair replicas and fragments. They need protocol revision 2.

use super::ReplicaInfo;
use crate::erasure::FragmentIndex;
use crate::ids::{ChunkId, DiskId, PoolId};
use crate::token::Capability;
use crate::wire::meta::CommittedChunk;
use serde::{Deserialize, Serialize};

/// The limit on chunks in one [`Inspect::Check`].
pub const CHECK_CHUNKS_MAX: usize = 1_024;

/// A request about the integrity of a disk's replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Inspect {
    /// Compares replicas with the committed chunks, and changes nothing. The disk need not be a member of their
    /// placement groups. → `Checked`
    Check {
        /// The disk.
        disk: DiskId,
        /// The pool.
        pool: PoolId,
        /// The right to read all of the chunks.
        capability: Capability,
        /// Whether to read the replicas from the device. Otherwise only the index and the length of their files count.
        deep: bool,
        /// At most [`CHECK_CHUNKS_MAX`] chunks.
        chunks: Vec<CommittedChunk>,
        /// In an erasure pool, the fragment to check of each chunk. `chunks` then has that fragment's length and CRC.
        fragment: Option<FragmentIndex>,
    },
    /// Verifies a replica, and replaces it if it is bad, short or missing. → `Repaired`; `ChunkMissing` if no disk has
    /// the chunk; `Busy` if the repair has not finished after a few seconds.
    Repair {
        /// The disk.
        disk: DiskId,
        /// The pool.
        pool: PoolId,
        /// The right to read the chunk.
        capability: Capability,
        /// The chunk.
        chunk: ChunkId,
        /// In an erasure pool, the fragment to repair.
        fragment: Option<FragmentIndex>,
    },
    /// From the leader: the scrub orders have changed. → `Awake`
    Wake,
    /// From a dataserver: lists a disk's fragments of a chunk, whatever its place in the row is. → `Fragments`
    Fragments {
        /// The disk.
        disk: DiskId,
        /// The erasure pool.
        pool: PoolId,
        /// The chunk.
        chunk: ChunkId,
    },
}

/// The reply to an [`Inspect`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Inspected {
    /// The verdicts on the first chunks of the request, at least one. The caller asks again for the rest.
    Checked(Vec<Verdict>),
    /// The disk has a good replica, or needs none.
    Repaired,
    /// The dataserver fetches its orders now.
    Awake,
    /// The disk's fragments of the chunk, each with its own length and CRC.
    Fragments(Vec<(FragmentIndex, ReplicaInfo)>),
}

/// How a replica compares with the committed chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The replica has the committed bytes. It may be longer, or still open.
    Good,
    /// The disk does not have it, or its file is gone.
    Missing,
    /// The replica is shorter than the committed length, or its file was truncated.
    Short {
        /// The bytes of the chunk that are there.
        len: u32,
    },
    /// The replica is quarantined, unreadable or damaged, or has other bytes than were committed.
    Corrupt,
}
