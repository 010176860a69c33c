//! The record of a chunk: its reference count, and where its bytes are stored.

use super::Record;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::{Code, Error, Result, codec};
use serde::{Deserialize, Serialize};

/// `chunks`: a chunk that is or was referenced by extents, or that stores the bytes of such a chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkRecord {
    /// Extents that refer to it. The target of a conversion has one reference, which its source holds.
    pub references: u64,
    /// Committed bytes.
    pub len: u32,
    /// The CRC of the committed bytes.
    pub crc: Crc,
    /// The sum of the lengths of the extents that refer to it, even if they overlap. A source refers to all bytes of
    /// its target.
    pub referenced: u64,
    /// How the bytes are stored. It follows the other fields unless it is [`Storage::Replicas`], so the record of a
    /// chunk that was never converted has the bytes of feature level 1.
    #[serde(skip)]
    pub storage: Storage,
}

/// How the bytes of a chunk are stored. See [`conversion`](crate::contents::conversion).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Storage {
    /// In replicas, as they were written.
    #[default]
    Replicas,
    /// In another chunk, the target of a conversion. Any replicas that are left are garbage.
    Forwarded {
        /// The target's pool.
        pool: PoolId,
        /// The target.
        chunk: ChunkId,
    },
    /// In fragments. The chunk is the target of a conversion.
    Fragments {
        /// The length of each fragment.
        len: u32,
        /// The CRCs of the fragments, by index.
        crcs: Vec<Crc>,
    },
    /// In replicas. The chunk is the target of a conversion back from fragments.
    Restored,
}

impl ChunkRecord {
    /// The chunk that stores the bytes, if this one was converted.
    pub fn forwarded_to(&self) -> Option<(PoolId, ChunkId)> {
        match self.storage {
            Storage::Forwarded { pool, chunk } => Some((pool, chunk)),
            Storage::Replicas | Storage::Fragments { .. } | Storage::Restored => None,
        }
    }

    /// Whether a conversion created the chunk. No extent names such a chunk.
    pub fn is_target(&self) -> bool {
        matches!(self.storage, Storage::Fragments { .. } | Storage::Restored)
    }

    /// Whether the members of the chunk's placement group must have it: it is referenced and not forwarded.
    pub fn is_stored(&self) -> bool {
        self.references > 0 && self.forwarded_to().is_none()
    }

    /// The bytes that the chunk takes on each member of its placement group.
    pub fn len_per_member(&self) -> u32 {
        match self.storage {
            Storage::Replicas | Storage::Restored => self.len,
            Storage::Forwarded { .. } => 0,
            Storage::Fragments { len, .. } => len,
        }
    }

    /// The CRCs of the fragments by index, or none if the chunk has no fragments.
    pub fn fragment_crcs(&self) -> &[Crc] {
        match &self.storage {
            Storage::Fragments { crcs, .. } => crcs,
            Storage::Replicas | Storage::Forwarded { .. } | Storage::Restored => &[],
        }
    }
}

impl Record for ChunkRecord {
    const WHAT: &'static str = "a chunk record";

    fn keep_unknown(&mut self, bytes: &[u8]) -> Result<()> {
        match codec::decode::<Storage>("the storage of a chunk", bytes) {
            Ok(Storage::Replicas) | Err(_) => {
                let text = format!(
                    "a chunk record has {} bytes that this program does not understand: use a newer quarry",
                    bytes.len()
                );
                Err(Error::new(Code::TooNew, text))
            }
            Ok(storage) => {
                self.storage = storage;
                Ok(())
            }
        }
    }

    fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = codec::encode_record(Self::VERSION, self);
        if self.storage != Storage::Replicas {
            bytes.extend(codec::encode(&self.storage));
        }
        bytes
    }
}
