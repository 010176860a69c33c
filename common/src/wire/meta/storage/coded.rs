//! The metaservers' description of erasure-coded chunks, against which repair, scrub and fsck check fragments.

use crate::checksum::Crc;
use crate::ids::ChunkId;
use crate::wire::meta::CommittedChunk;
use serde::{Deserialize, Serialize};

/// A chunk of an erasure pool, as it was committed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CodedChunk {
    /// The chunk.
    pub chunk: ChunkId,
    /// The length of the original bytes.
    pub len: u32,
    /// The CRC of the original bytes.
    pub crc: Crc,
    /// The CRC of each stored fragment, by index. Only a replicated chunk has none.
    pub fragment_crcs: Vec<Crc>,
}

impl CodedChunk {
    /// The chunk without its fragments.
    pub fn committed(&self) -> CommittedChunk {
        CommittedChunk {
            chunk: self.chunk,
            len: self.len,
            crc: self.crc,
        }
    }
}
