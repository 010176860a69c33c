//! The unit of a read from the dataservers.

use super::paths::read_queue::Ticket;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::token::Capability;
use std::sync::Arc;

/// A range of a chunk, with the capability to read it.
#[derive(Clone, Debug)]
pub struct ChunkRange {
    /// The pool that contains the chunk.
    pub pool: PoolId,
    /// The chunk's ID.
    pub chunk: ChunkId,
    /// Offset of the range in the chunk.
    pub offset: u32,
    /// Length of the range in bytes.
    pub len: u32,
    /// The committed length of the chunk. A shorter replica is damaged.
    pub chunk_len: u32,
    /// The committed CRC of the whole chunk.
    pub chunk_crc: Crc,
    /// The capability to read the chunk.
    pub capability: Arc<Capability>,
    /// Whether the range is one of several that its reader wants, so that it may wait for a batch.
    pub is_batched: bool,
    /// Set if the range is a unit of a long read, which takes whichever replica has capacity first.
    pub ticket: Option<Ticket>,
}
