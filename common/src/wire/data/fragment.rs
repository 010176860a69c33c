//! Requests for the fragments of erasure-coded chunks; from protocol revision 2 on.

use super::ReadChunk;
use crate::checksum::Crc;
use crate::codec;
use crate::erasure::FragmentIndex;
use crate::error::Result;
use crate::ids::{ChunkId, DiskId, Epoch, PoolId};
use crate::token::{Capability, DurableFragment};
use serde::{Deserialize, Serialize, Serializer};

/// A request about the fragments on one disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum FragmentRequest {
    /// Like [`DataRequest::Read`](super::DataRequest::Read), but all offsets and lengths refer to the fragment.
    /// Reply: [`DataReply::Data`](super::DataReply::Data).
    Read(ReadChunk, FragmentIndex),
    /// Describes a fragment. Reply: [`DataReply::Chunk`](super::DataReply::Chunk).
    Stat(FragmentTarget),
    /// From a reader that got wrong bytes or none: the disk verifies its fragment, and rebuilds it if it is bad.
    /// Reply: [`DataReply::Pong`](super::DataReply::Pong), before the verification.
    Verify(FragmentTarget),
}

/// Names a fragment on a disk, with the right to read it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FragmentTarget {
    /// The disk of the receiving server.
    pub disk: DiskId,
    /// The erasure pool.
    pub pool: PoolId,
    /// The erasure-coded chunk.
    pub chunk: ChunkId,
    /// The fragment.
    pub index: FragmentIndex,
    /// The right to read the chunk.
    pub capability: Capability,
}

/// Asks a dataserver to store the bytes of a replicated chunk as a new, erasure-coded chunk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConvertChunk {
    /// The pool of the replicated chunk.
    pub source_pool: PoolId,
    /// The replicated chunk.
    pub source: ChunkId,
    /// The committed length of the replicated chunk. A replica may be longer.
    pub len: u32,
    /// The CRC of those bytes.
    pub crc: Crc,
    /// The erasure pool.
    pub pool: PoolId,
    /// The new chunk.
    pub chunk: ChunkId,
    /// The current epoch of the new chunk's placement group.
    pub epoch: Epoch,
    /// The rights to read both chunks.
    pub capabilities: Vec<Capability>,
}

/// The header of a `WriteFragment` stream, which only dataservers may open.
///
/// `Data` frames with the whole fragment follow. The receiver forwards nothing, and answers once: with a sealed
/// [`WriteReply::Ack`](super::WriteReply::Ack) that has its MAC over `fragment`, or with `Failed`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WriteFragment {
    /// The disk of the receiving server. It must be the member at the fragment's position.
    pub disk: DiskId,
    /// The fragment.
    pub fragment: DurableFragment,
}

/// The header of a `ReadChunk` stream, and a request on a TCP connection.
///
/// It is encoded as the [`ReadChunk`] of release 0.1.0, followed by one byte with the index if a fragment is wanted.
#[derive(Clone, Debug, PartialEq)]
pub struct ReadHeader {
    /// The range to read.
    pub read: ReadChunk,
    /// If set, all offsets and lengths in the request and its reply refer to this fragment of the chunk.
    pub fragment: Option<FragmentIndex>,
}

impl ReadHeader {
    /// Decodes a header that must fill `bytes` exactly.
    ///
    /// # Errors
    /// `Malformed`.
    pub fn decode(bytes: &[u8]) -> Result<ReadHeader> {
        let what = "a read request";
        let (read, rest) = codec::decode_prefix(what, bytes)?;
        let fragment = match rest {
            [] => None,
            _ => Some(codec::decode(what, rest)?),
        };
        Ok(ReadHeader { read, fragment })
    }
}

impl Serialize for ReadHeader {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.fragment {
            None => self.read.serialize(serializer),
            Some(index) => (&self.read, index).serialize(serializer),
        }
    }
}

impl From<ReadChunk> for ReadHeader {
    fn from(read: ReadChunk) -> ReadHeader {
        ReadHeader {
            read,
            fragment: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_header_is_the_released_one_and_an_optional_index() {
        let read = ReadChunk {
            disk: DiskId(1),
            pool: PoolId(2),
            chunk: ChunkId(3),
            capability: Capability::none(PoolId(2), ChunkId(3)),
            offset: 4,
            len: 5,
        };
        let mut bytes = codec::encode(&read);
        let mut header = ReadHeader::from(read);
        assert_eq!(codec::encode(&header), bytes);
        assert_eq!(ReadHeader::decode(&bytes), Ok(header.clone()));
        bytes.push(7);
        header.fragment = Some(FragmentIndex(7));
        assert_eq!(codec::encode(&header), bytes);
        assert_eq!(ReadHeader::decode(&bytes), Ok(header));
        bytes.push(0);
        assert!(ReadHeader::decode(&bytes).is_err());
    }
}
