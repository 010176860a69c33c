//! Reads that transfer only the requested bytes of their blocks; from protocol revision 4 on.
//!
//! The dataserver replaces the other bytes by their CRCs, so the reader still verifies its data against the stored CRCs.

use crate::checksum::{self, Crc};
use crate::error::{Code, Error, Result};
use crate::ids::{ChunkId, PoolId};
use crate::limits::BLOCK_LEN;
use crate::token::Capability;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The longest slice. Rounding a longer read to whole blocks adds comparatively little.
pub const SLICE_LEN_MAX: usize = 2 * BLOCK_LEN;

/// A range of a replicated chunk to read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WantedSlice {
    /// The pool.
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The first byte wanted.
    pub offset: u32,
    /// Bytes wanted, from 1 to [`SLICE_LEN_MAX`].
    pub len: u32,
    /// The right to read them.
    pub capability: Capability,
}

/// A range of a chunk, with the checksums that verify it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Slice {
    /// The length of the chunk on this disk.
    pub chunk_len: u32,
    /// The stored CRCs of the blocks that the range touches, combined into one.
    stored: Crc,
    /// The CRCs of those blocks' bytes before and after the range.
    before: Crc,
    after: Crc,
    data: Bytes,
}

impl Slice {
    /// Copies `len` bytes at chunk offset `offset` from exactly the `blocks` that they touch, whose stored CRCs are
    /// `crcs`. Returns `None` if the blocks are too short.
    pub fn cut(
        blocks: &[u8],
        crcs: &[Crc],
        chunk_len: u32,
        (offset, len): (u32, u32),
    ) -> Option<Slice> {
        let (before, rest) = blocks.split_at_checked(offset as usize % BLOCK_LEN)?;
        let (data, after) = rest.split_at_checked(len as usize)?;
        Some(Slice {
            chunk_len,
            stored: checksum::whole(crcs, blocks.len() as u64),
            before: Crc::of(before),
            after: Crc::of(after),
            data: Bytes::copy_from_slice(data),
        })
    }

    /// Returns the verified data of a request for `len` bytes at `offset`.
    ///
    /// # Errors
    /// `Malformed` for another length; `ChecksumMismatch` if any byte of the blocks is damaged.
    pub fn verified(self, offset: u32, len: u32) -> Result<Bytes> {
        let end = u64::from(offset) + u64::from(len);
        let chunk_len = u64::from(self.chunk_len);
        if self.data.len() != len as usize || end > chunk_len {
            return Err(Error::malformed(format!(
                "received {} bytes of a chunk of {chunk_len}, expected {len} bytes at offset {offset}",
                self.data.len()
            )));
        }
        let after_len = end.next_multiple_of(BLOCK_LEN as u64).min(chunk_len) - end;
        let crc = self.before.then(Crc::of(&self.data), len.into());
        if crc.then(self.after, after_len) != self.stored {
            let text = format!("checksum mismatch in the blocks of bytes {offset} to {end}");
            return Err(Error::new(Code::ChecksumMismatch, text));
        }
        Ok(self.data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_is_verified_against_the_stored_checksums() {
        let chunk: Vec<u8> = (0..200_000u32).map(|at| (at % 251) as u8).collect();
        for (from, to) in [
            (0, 1),
            (100, 65_536),
            (60_000, 140_000),
            (199_000, 200_000usize),
        ] {
            let end = to.next_multiple_of(BLOCK_LEN).min(chunk.len());
            let blocks = &chunk[from - from % BLOCK_LEN..end];
            let (crcs, offset, len) = (checksum::blocks(blocks), from as u32, (to - from) as u32);
            let cut = |blocks: &[u8]| Slice::cut(blocks, &crcs, 200_000, (offset, len)).unwrap();
            assert_eq!(cut(blocks).verified(offset, len).unwrap(), chunk[from..to]);
            assert!(cut(blocks).verified(offset, len + 1).is_err());
            for at in [0, from % BLOCK_LEN, blocks.len() - 1] {
                let mut damaged = blocks.to_vec();
                damaged[at] ^= 1;
                let error = cut(&damaged).verified(offset, len).unwrap_err();
                assert_eq!(error.code, Code::ChecksumMismatch);
            }
        }
    }
}
