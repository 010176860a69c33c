//! The unit of a read from the dataservers.

use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::token::Capability;
use std::sync::Arc;

/// A range of a chunk and the right to read it.
#[derive(Clone, Debug)]
pub struct ChunkRange {
    /// The pool.
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The first byte's place in the chunk.
    pub offset: u32,
    /// Bytes.
    pub len: u32,
    /// The committed length of the chunk: a replica that is shorter is damaged.
    pub chunk_len: u32,
    /// The committed CRC of those bytes.
    pub chunk_crc: Crc,
    /// The right.
    pub capability: Arc<Capability>,
}
