//! The end of every fragment, which describes the original chunk (all integers little-endian):
//!
//! ```text
//! version u8 = 1 | k u8 | m u8 | 0 u8 | length of the chunk u32 | its CRC u32 | one CRC u32 per block of the chunk
//! ```

use super::{CELL_LEN, FragmentIndex, Scheme};
use crate::checksum::{self, Crc};
use crate::error::{Code, Error, Result};
use crate::limits::CHUNK_LEN_MAX;
use bytes::{BufMut, Bytes};

const VERSION: u8 = 1;
const HEAD_LEN: u32 = 12;

// A reader that knows only the length of a fragment finds the trailer in its last, partial block.
const _: () = assert!(encoded_len(CHUNK_LEN_MAX) < CELL_LEN);

pub(super) const fn encoded_len(chunk_len: u32) -> u32 {
    HEAD_LEN + 4 * chunk_len.div_ceil(CELL_LEN)
}

/// The length and the original checksums of an erasure-coded chunk. All its fragments have the same trailer.
///
/// The block CRCs always combine to the chunk's CRC, so comparing that with the committed one validates all of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trailer {
    scheme: Scheme,
    chunk_len: u32,
    chunk_crc: Crc,
    block_crcs: Vec<Crc>,
}

impl Trailer {
    pub(super) fn new(scheme: Scheme, chunk_len: u32, block_crcs: Vec<Crc>) -> Trailer {
        Trailer {
            scheme,
            chunk_len,
            chunk_crc: checksum::whole(&block_crcs, chunk_len.into()),
            block_crcs,
        }
    }

    /// The scheme with which the chunk was encoded.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The length of the chunk.
    pub fn chunk_len(&self) -> u32 {
        self.chunk_len
    }

    /// The CRC of the whole chunk.
    pub fn chunk_crc(&self) -> Crc {
        self.chunk_crc
    }

    /// The CRC of each block of the chunk.
    pub fn block_crcs(&self) -> &[Crc] {
        &self.block_crcs
    }

    /// Returns the stored bytes.
    pub fn encode(&self) -> Bytes {
        let data = self.scheme.data() as u8;
        let parity = self.scheme.parity() as u8;
        let mut bytes = Vec::with_capacity(encoded_len(self.chunk_len) as usize);
        bytes.put_slice(&[VERSION, data, parity, 0]);
        bytes.put_u32_le(self.chunk_len);
        bytes.put_u32_le(self.chunk_crc.0);
        self.block_crcs
            .iter()
            .for_each(|crc| bytes.put_u32_le(crc.0));
        bytes.into()
    }

    /// Decodes and validates a trailer.
    ///
    /// # Errors
    /// `ChecksumMismatch`.
    pub fn decode(bytes: &[u8]) -> Result<Trailer> {
        let damaged = || Error::new(Code::ChecksumMismatch, "the fragment's trailer is damaged");
        let ([[VERSION, data, parity, 0], len, crc, blocks @ ..], []) = bytes.as_chunks::<4>()
        else {
            return Err(damaged());
        };
        let scheme = Scheme::new(*data, *parity).map_err(|_| damaged())?;
        let len = u32::from_le_bytes(*len);
        if !(1..=CHUNK_LEN_MAX).contains(&len) || bytes.len() != encoded_len(len) as usize {
            return Err(damaged());
        }
        let to_crc = |bytes: &[u8; 4]| Crc(u32::from_le_bytes(*bytes));
        let trailer = Trailer::new(scheme, len, blocks.iter().map(to_crc).collect());
        if trailer.chunk_crc == to_crc(crc) { Ok(trailer) } else { Err(damaged()) }
    }

    /// Checks a cell of a data fragment: the chunk's bytes must have their original CRC, and any padding must be zero.
    pub(super) fn check_cell(&self, index: FragmentIndex, stripe: u32, cell: &[u8]) -> Result<()> {
        let block = stripe * self.scheme.data() as u32 + u32::from(index.0);
        let used = self
            .chunk_len
            .saturating_sub(block * CELL_LEN)
            .min(CELL_LEN);
        let (bytes, padding) = cell.split_at(used as usize);
        let expected = self.block_crcs.get(block as usize).copied();
        if Crc::of(bytes) == expected.unwrap_or_default() && padding.iter().all(|byte| *byte == 0) {
            return Ok(());
        }
        let text = format!("block {block} of the chunk does not match its original checksum");
        Err(Error::new(Code::ChecksumMismatch, text))
    }
}
