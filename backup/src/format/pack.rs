//! Packs: immutable objects of about 32 MiB that hold many blobs.
//!
//! ```text
//! "QRYPACK" | 1 | 16 random bytes, so that every pack has a unique name
//! the blobs: each compressed with zstd if that makes it shorter, then encrypted
//! the blob list: a record (a `Vec<Slot>`, version 1)
//! the length of that record, u32 little-endian
//! ```

use super::ids::{BlobId, PackId};
use super::keys::Keys;
use super::record;
use bytes::Bytes;
use quarry_common::computer::Computer;
use quarry_common::error::{Code, Error, Result};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use zstd::bulk::{Compressor, Decompressor};

#[allow(deprecated)]
pub use crate::deprecated::{Filling, Full};

/// The first bytes of every pack.
pub(crate) const MAGIC: &[u8; 8] = b"QRYPACK\x01";

/// The length of the header before the first blob.
pub const HEAD_LEN: u64 = 24;

/// The length of the trailer after the list.
const TAIL_LEN: usize = 4;

/// Associated data for encrypting the blob list.
const LIST: &str = "pack";

/// Associated data for encrypting blobs. A blob's id authenticates which blob it is.
const BLOB: &str = "blob";

/// The version of the list.
const LIST_VERSION: u8 = 1;

/// The zstd level. Higher levels take more time than they save.
const LEVEL: i32 = 3;

/// The maximum length of a blob.
pub const BLOB_LEN_MAX: u32 = 16 << 20;

/// A pack is full at this many bytes, if memory allows.
const LEN_FULL: u64 = if cfg!(test) { 64 << 10 } else { 32 << 20 };

/// A run holds about five packs at once, so one may take only one in this many parts of the memory.
const MEMORY_PARTS: u64 = 32;

/// No full pack is shorter than this, so a prune may merge those that are.
pub(crate) const SHORT_LEN: u64 = LEN_FULL / 4;

/// A pack is full at this many blobs.
pub const SLOTS_FULL: usize = 1 << 16;

/// The maximum encoded length of a [`Slot`].
pub const SLOT_LEN_MAX: usize = 32 + 2 * 5;

const _: () = assert!(SLOTS_FULL * SLOT_LEN_MAX < record::LEN_MAX);

/// A blob in a pack. Each begins where the one before it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    /// The blob's id.
    pub id: BlobId,
    /// The blob's uncompressed length.
    pub len: u32,
    /// The blob's stored length in the pack.
    pub stored_len: u32,
}

thread_local! {
    /// One per thread, because setting up its memory is expensive.
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = const { RefCell::new(None) };
}

fn compress(bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    COMPRESSOR.with_borrow_mut(|kept| {
        let compressor = match kept {
            Some(compressor) => compressor,
            None => kept.insert(Compressor::new(LEVEL)?),
        };
        compressor.compress(bytes)
    })
}

/// Compresses and encrypts a blob.
///
/// # Errors
/// `Bug`: zstd refuses to compress.
pub fn store(keys: &Keys, id: BlobId, bytes: Bytes) -> Result<(Slot, Bytes)> {
    let len = bytes.len() as u32;
    let mut compressed =
        compress(&bytes).map_err(|error| Error::bug("compression failed").with_source(error))?;
    let stored = if compressed.len() < bytes.len() {
        if keys.is_encrypted() {
            keys.seal(BLOB, compressed)?.into()
        } else {
            // The worst-case capacity would otherwise stay allocated until the pack is uploaded.
            compressed.shrink_to_fit();
            compressed.into()
        }
    } else if keys.is_encrypted() {
        keys.seal(BLOB, bytes.into())?.into()
    } else {
        bytes
    };
    let slot = Slot {
        id,
        len,
        stored_len: stored.len() as u32,
    };
    Ok((slot, stored))
}

/// Decrypts, decompresses and verifies a blob.
///
/// # Errors
/// `ChecksumMismatch`.
pub fn load(keys: &Keys, slot: &Slot, stored: Bytes) -> Result<Bytes> {
    let damaged = |why: &str| {
        let text = format!("blob {} is damaged: {why}", slot.id);
        Error::new(Code::ChecksumMismatch, text)
    };
    if stored.len() != slot.stored_len as usize || slot.len > BLOB_LEN_MAX {
        return Err(damaged("wrong length"));
    }
    let opened = if keys.is_encrypted() {
        match keys.open(BLOB, &stored) {
            Ok(opened) => opened.into(),
            Err(_) => return Err(damaged("decryption failed")),
        }
    } else {
        stored
    };
    let len = slot.len as usize;
    let bytes = if opened.len() == len {
        opened
    } else {
        Decompressor::new()
            .and_then(|mut zstd| zstd.decompress(&opened, len))
            .map_err(|error| damaged(&error.to_string()).with_source(error))?
            .into()
    };
    if keys.name(&bytes) == slot.id {
        Ok(bytes)
    } else {
        Err(damaged("hash mismatch"))
    }
}

/// Collects blobs into a new pack.
pub struct PackBuilder {
    pieces: Vec<Bytes>,
    slots: Vec<Slot>,
    len: u64,
}

/// A complete pack, ready to upload.
pub struct FinishedPack {
    /// The pack's id.
    pub id: PackId,
    /// The pack's bytes.
    pub pieces: Vec<Bytes>,
    /// The blobs in the pack.
    pub slots: Vec<Slot>,
    /// The pack's length.
    pub len: u64,
}

impl PackBuilder {
    /// Starts an empty pack.
    pub fn begin() -> PackBuilder {
        let nonce: [u8; 16] = rand::random();
        PackBuilder {
            pieces: vec![[&MAGIC[..], &nonce].concat().into()],
            slots: Vec::new(),
            len: HEAD_LEN,
        }
    }

    /// Whether the pack is ready to upload.
    pub fn is_full(&self) -> bool {
        let len_full = Computer::current().share(LEN_FULL, MEMORY_PARTS);
        self.len >= len_full.max(SHORT_LEN) || self.slots.len() >= SLOTS_FULL
    }

    /// Adds a blob.
    pub fn push(&mut self, slot: Slot, stored: Bytes) {
        self.len += stored.len() as u64;
        self.slots.push(slot);
        self.pieces.push(stored);
    }

    /// Appends the blob list and completes the pack.
    ///
    /// # Errors
    /// `Bug`: its list cannot be written.
    pub fn finish(mut self, keys: &Keys) -> Result<FinishedPack> {
        let list = record::write(keys, LIST, LIST_VERSION, &self.slots)?;
        let len = (list.len() as u32).to_le_bytes();
        self.pieces.push(list.into());
        self.pieces.push(Bytes::copy_from_slice(&len));
        let mut hash = blake3::Hasher::new();
        for piece in &self.pieces {
            hash.update(piece);
        }
        Ok(FinishedPack {
            id: PackId(hash.finalize().into()),
            len: self.pieces.iter().map(|piece| piece.len() as u64).sum(),
            pieces: self.pieces,
            slots: self.slots,
        })
    }
}

/// The number of trailing bytes that hold a pack's list, according to its trailer. At most the pack's length.
///
/// # Errors
/// `ChecksumMismatch` if it is not a complete pack.
pub fn tail_len(len: u64, last: &[u8]) -> Result<u64> {
    let damaged = || {
        Error::new(
            Code::ChecksumMismatch,
            "is damaged: its blob list is missing",
        )
    };
    let list = last.last_chunk().ok_or_else(damaged)?;
    let tail = u64::from(u32::from_le_bytes(*list)) + TAIL_LEN as u64;
    if tail + HEAD_LEN <= len { Ok(tail) } else { Err(damaged()) }
}

/// Reads the list from the last bytes of a pack.
///
/// # Errors
/// `ChecksumMismatch`.
pub fn list(keys: &Keys, tail: &[u8]) -> Result<Vec<Slot>> {
    let list = &tail[..tail.len().saturating_sub(TAIL_LEN)];
    record::read(keys, LIST, LIST_VERSION, list)
}

/// Reads the list from a whole pack.
///
/// # Errors
/// `ChecksumMismatch`.
pub fn list_of(keys: &Keys, pack: &[u8]) -> Result<Vec<Slot>> {
    let tail = tail_len(pack.len() as u64, pack)?;
    list(keys, &pack[pack.len() - tail as usize..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pack_reads_back_and_has_the_name_of_its_hash() {
        for keys in [Keys::none(), Keys::of(&[3; 32])] {
            let mut builder = PackBuilder::begin();
            let texts: Vec<Bytes> = vec![
                Bytes::from(vec![b'a'; 100_000]),
                Bytes::from_static(b"short"),
                Bytes::new(),
            ];
            for text in &texts {
                let (slot, stored) = store(&keys, keys.name(text), text.clone()).unwrap();
                builder.push(slot, stored);
            }
            let full = builder.finish(&keys).unwrap();
            let bytes = full.pieces.concat();
            assert_eq!(bytes.len() as u64, full.len);
            assert_eq!(full.id.0, *blake3::hash(&bytes).as_bytes());
            let tail = tail_len(full.len, &bytes[bytes.len() - 10..]).unwrap() as usize;
            let slots = list(&keys, &bytes[bytes.len() - tail..]).unwrap();
            assert_eq!(slots, full.slots);
            assert_eq!(list_of(&keys, &bytes).unwrap(), full.slots);
            assert!(slots[0].stored_len < 200, "it was compressed");
            let mut at = HEAD_LEN as usize;
            for (slot, text) in slots.iter().zip(&texts) {
                let end = at + slot.stored_len as usize;
                let stored = Bytes::copy_from_slice(&bytes[at..end]);
                assert_eq!(load(&keys, slot, stored.clone()).unwrap(), text);
                if !stored.is_empty() {
                    let mut damaged = stored.to_vec();
                    let middle = damaged.len() / 2;
                    damaged[middle] ^= 1;
                    assert!(load(&keys, slot, damaged.into()).is_err());
                }
                at = end;
            }
        }
        assert!(tail_len(100, &[255, 255, 0, 0]).is_err());
        assert!(tail_len(2, &[1, 0]).is_err());
    }
}
