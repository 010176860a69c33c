//! Turns a chunk into its fragments.

use super::code::Encoder;
use super::{CELL_LEN, Scheme, Trailer};
use crate::checksum::{self, Crc};
use crate::error::{Code, Error, Result};
use crate::limits::CHUNK_LEN_MAX;
use bytes::{Buf, Bytes};

/// An erasure-coded chunk.
#[derive(Clone, Debug)]
pub struct Encoded {
    /// The length and checksums of the chunk.
    pub trailer: Trailer,
    /// The fragments, by index.
    pub fragments: Vec<Fragment>,
}

/// The stored bytes of a fragment.
#[derive(Clone, Debug)]
pub struct Fragment {
    /// One piece per block: the cells, and then the trailer.
    pub pieces: Vec<Bytes>,
    /// The CRC of each piece.
    pub block_crcs: Vec<Crc>,
    /// The CRC of the whole fragment.
    pub crc: Crc,
}

/// Encodes the chunk that consists of `data`. This takes tens of milliseconds for a large chunk.
///
/// # Errors
/// `Invalid` if the chunk is empty or too long.
pub fn encode(scheme: Scheme, data: &[Bytes]) -> Result<Encoded> {
    let len = checked_len(data.iter().map(Bytes::len).sum())?;
    let mut cells = into_blocks(data.iter().cloned());
    let trailer = Trailer::new(
        scheme,
        len,
        cells.iter().map(|block| Crc::of(block)).collect(),
    );
    cells.resize(scheme.stripes(len) as usize * scheme.data(), Bytes::new());
    for cell in cells
        .iter_mut()
        .filter(|cell| cell.len() < CELL_LEN as usize)
    {
        let mut padded = cell.to_vec();
        padded.resize(CELL_LEN as usize, 0);
        *cell = padded.into();
    }
    let mut encoder = Encoder::new(scheme)?;
    let mut fragments = vec![Vec::new(); scheme.fragments()];
    for stripe in cells.chunks(scheme.data()) {
        let all = stripe.iter().cloned().chain(encoder.parity(stripe)?);
        for (pieces, cell) in fragments.iter_mut().zip(all) {
            pieces.push(cell);
        }
    }
    let end = trailer.encode();
    let finish = |mut pieces: Vec<Bytes>| {
        pieces.push(end.clone());
        let block_crcs: Vec<Crc> = pieces.iter().map(|piece| Crc::of(piece)).collect();
        Fragment {
            crc: checksum::whole(&block_crcs, scheme.fragment_len(len).into()),
            pieces,
            block_crcs,
        }
    };
    let fragments = fragments.into_iter().map(finish).collect();
    Ok(Encoded { trailer, fragments })
}

/// Checks that a chunk of this length can be erasure-coded.
pub(super) fn checked_len(len: usize) -> Result<u32> {
    if (1..=CHUNK_LEN_MAX as usize).contains(&len) {
        return Ok(len as u32);
    }
    let text = format!(
        "invalid length {len} for an erasure-coded chunk: expected 1 to {CHUNK_LEN_MAX} bytes"
    );
    Err(Error::new(Code::Invalid, text))
}

/// Regroups bytes into whole blocks and a shorter last one. Only a block that spans several pieces is copied.
pub(super) fn into_blocks(pieces: impl IntoIterator<Item = Bytes>) -> Vec<Bytes> {
    let block_len = CELL_LEN as usize;
    let mut blocks = Vec::new();
    let mut partial = Vec::new();
    for mut piece in pieces {
        while !piece.is_empty() {
            if partial.is_empty() && piece.len() >= block_len {
                blocks.push(piece.split_to(block_len));
                continue;
            }
            let len = piece.len().min(block_len - partial.len());
            partial.reserve_exact(block_len - partial.len());
            partial.extend_from_slice(&piece[..len]);
            piece.advance(len);
            if partial.len() == block_len {
                blocks.push(std::mem::take(&mut partial).into());
            }
        }
    }
    if !partial.is_empty() {
        blocks.push(partial.into());
    }
    blocks
}
