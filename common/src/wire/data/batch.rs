//! Requests that carry many small chunks for one disk; from protocol revision 2 on.

use super::slice::{SLICE_LEN_MAX, Slice, WantedSlice};
use crate::checksum::Crc;
use crate::error::{Error, Result};
use crate::ids::{ChunkId, DiskId, Epoch, PoolId};
use crate::limits::SMALL_CHUNK_LEN_MAX;
use crate::token::{Capability, MemberMac};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Chunks in one batch: as many of 4 KiB as fit in [`BATCH_LEN_MAX`].
pub const BATCH_CHUNKS_MAX: usize = 64;

/// Bytes of chunk data in one batch or its reply.
pub const BATCH_LEN_MAX: usize = 256 << 10;

const _: () = assert!(SMALL_CHUNK_LEN_MAX <= BATCH_LEN_MAX && SLICE_LEN_MAX <= BATCH_LEN_MAX);
const _: () = assert!(BATCH_LEN_MAX + BATCH_CHUNKS_MAX * 128 < super::DATA_MESSAGE_LEN_MAX);

/// Many small writes or reads on one disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Batch {
    /// Writes and seals chunks on this disk alone, with one sync. Nothing is forwarded: the client sends each chunk to
    /// every member of its placement group. Reply: [`BatchReply::Written`].
    Write {
        /// The disk of the receiving server.
        disk: DiskId,
        /// The chunks.
        chunks: Vec<NewChunk>,
    },
    /// Reads whole chunks. Reply: [`BatchReply::Read`].
    Read {
        /// The disk of the receiving server.
        disk: DiskId,
        /// The chunks.
        chunks: Vec<WantedChunk>,
    },
    /// Reads short ranges of chunks of any length; from protocol revision 4 on. Reply: [`BatchReply::Slices`].
    #[doc(hidden)]
    Slices {
        /// The disk of the receiving server.
        disk: DiskId,
        /// The ranges.
        slices: Vec<WantedSlice>,
    },
}

/// A small chunk to write.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewChunk {
    /// The pool.
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The epoch of its placement group in the writer's map.
    pub pg_epoch: Epoch,
    /// The right to write it.
    pub capability: Capability,
    /// The CRC of `data`, computed by the client.
    pub crc: Crc,
    /// The whole chunk.
    pub data: Bytes,
}

/// A small chunk to read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WantedChunk {
    /// The pool.
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The chunk's committed length in bytes.
    pub len: u32,
    /// The right to read it.
    pub capability: Capability,
}

/// A small chunk as a disk stores it. The reader verifies it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoredChunk {
    /// The stored CRC.
    pub crc: Crc,
    /// The whole chunk.
    pub data: Bytes,
}

/// The reply to a [`Batch`], with one element per chunk, in the order of the request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum BatchReply {
    /// The disk's MAC for each chunk that is durable, and the error for each other one.
    Written(Vec<Result<MemberMac>>),
    /// The chunks that the disk has as segment records of the requested length, and that the caller may read. For any
    /// other, a [`Read`](super::DataRequest::Read) returns the data or the reason.
    Read(Vec<Option<StoredChunk>>),
    /// The ranges that the disk could read. For any other, a single read returns the data or the reason.
    #[doc(hidden)]
    Slices(Vec<Option<Slice>>),
}

impl Batch {
    /// Checks the batch against its limits, and returns the total length of its chunks in bytes.
    ///
    /// # Errors
    /// `Malformed`.
    pub fn checked_len(&self) -> Result<usize> {
        match self {
            Batch::Write { chunks, .. } => sum(
                chunks.iter().map(|chunk| chunk.data.len()),
                SMALL_CHUNK_LEN_MAX,
            ),
            Batch::Read { chunks, .. } => sum(
                chunks.iter().map(|chunk| chunk.len as usize),
                SMALL_CHUNK_LEN_MAX,
            ),
            Batch::Slices { slices, .. } => {
                sum(slices.iter().map(|slice| slice.len as usize), SLICE_LEN_MAX)
            }
        }
    }
}

fn sum(lens: impl ExactSizeIterator<Item = usize>, len_max: usize) -> Result<usize> {
    if !(1..=BATCH_CHUNKS_MAX).contains(&lens.len()) {
        return Err(Error::malformed(format!(
            "invalid batch of {} chunks: expected 1 to {BATCH_CHUNKS_MAX}",
            lens.len()
        )));
    }
    let mut total = 0;
    for len in lens {
        if !(1..=len_max).contains(&len) {
            return Err(Error::malformed(format!(
                "invalid length {len} in a batch: expected 1 to {len_max} bytes"
            )));
        }
        total += len;
    }
    if total > BATCH_LEN_MAX {
        return Err(Error::malformed(format!(
            "invalid batch of {total} bytes: expected at most {BATCH_LEN_MAX}"
        )));
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_bounded_in_chunks_and_bytes() {
        let total = |lens: &[usize]| sum(lens.iter().copied(), SMALL_CHUNK_LEN_MAX).ok();
        assert_eq!(total(&[1; BATCH_CHUNKS_MAX]), Some(BATCH_CHUNKS_MAX));
        assert_eq!(total(&[SMALL_CHUNK_LEN_MAX; 4]), Some(BATCH_LEN_MAX));
        let invalid: [&[usize]; 6] = [
            &[],
            &[1; BATCH_CHUNKS_MAX + 1],
            &[1, 0],
            &[SMALL_CHUNK_LEN_MAX + 1],
            &[usize::MAX, usize::MAX],
            &[SMALL_CHUNK_LEN_MAX; 5],
        ];
        for lens in invalid {
            assert_eq!(total(lens), None, "{lens:?}");
        }
    }
}
