//! Reads chunks in whole blocks, with their checksums.

use crate::disk::format::entry::Entry;
use crate::disk::format::layout::{self, Run};
use crate::disk::format::name::ChunkName;
use crate::disk::format::segment_format::RecordHead;
use crate::disk::shared::Shared;
use bytes::Bytes;
use quarry_common::checksum::{self, Crc};
use quarry_common::limits::{BLOCK_LEN, CHUNK_LEN_MAX};
use quarry_common::read_buffers::ReadBuffers;
use quarry_common::{Code, Error, Result};
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

/// A range of a chunk as stored. The reader verifies it.
#[derive(Clone, Debug)]
pub struct ChunkData {
    /// Where `data` starts in the chunk: the start of a block.
    pub offset: u32,
    /// Whole blocks; the last one of the chunk may be shorter.
    pub data: Bytes,
    /// The stored CRC of each block of `data`.
    pub crcs: Vec<Crc>,
    /// Length of the chunk in bytes.
    pub chunk_len: u32,
}

/// Reads the blocks that cover `offset..offset + len`.
///
/// Errors: `ChunkMissing` if the chunk is absent or too short; `ChecksumMismatch` if it is unreadable or
/// inconsistent with its entry; `Malformed` for an invalid range.
pub fn read(
    shared: &Shared,
    buffers: &Arc<ReadBuffers>,
    name: ChunkName,
    offset: u32,
    len: u32,
) -> Result<ChunkData> {
    if offset
        .checked_add(len)
        .is_none_or(|end| end > CHUNK_LEN_MAX)
    {
        return Err(Error::malformed(format!(
            "invalid chunk read: {len} bytes at offset {offset}"
        )));
    }
    if shared.missing.contains(name) {
        return Err(shared.missing(name));
    }
    let entry = match shared.open_chunks.get(name) {
        Some(durable) => durable.ok_or_else(|| shared.missing(name))?,
        None => Arc::new(sealed(shared, name)?),
    };
    if offset + len > entry.len() {
        return Err(Error::new(
            Code::ChunkMissing,
            format!(
                "{name} has {} bytes on disk {}, but bytes up to {} were requested",
                entry.len(),
                shared.identity.disk,
                offset + len
            ),
        ));
    }
    match &*entry {
        Entry::File {
            len: chunk_len,
            cuts,
            blocks,
            ..
        } => {
            let first = offset as usize / BLOCK_LEN;
            let from = first * BLOCK_LEN;
            let until = ((offset + len) as usize)
                .next_multiple_of(BLOCK_LEN)
                .min(*chunk_len as usize);
            let path = shared.chunk_path(name);
            let mut buffer = ReadBuffers::take(buffers, until - from);
            let filled = File::open(&path)
                .and_then(|file| read_runs(&file, cuts, from as u32, buffer.bytes_mut()));
            filled.map_err(|error| unreadable(name, error))?;
            Ok(ChunkData {
                offset: from as u32,
                data: Bytes::from_owner(buffer),
                crcs: blocks[first..until.div_ceil(BLOCK_LEN).max(first)].to_vec(),
                chunk_len: *chunk_len,
            })
        }
        Entry::Small {
            len,
            crc,
            segment,
            at,
        } => {
            let file = File::open(shared.segment_path(*segment))
                .map_err(|error| unreadable(name, error))?;
            let data = read_record(&file, name, *len, *crc, *at)?;
            Ok(ChunkData {
                offset: 0,
                data,
                crcs: if *len == 0 { vec![] } else { vec![*crc] },
                chunk_len: *len,
            })
        }
    }
}

/// The layout of a chunk's file.
#[derive(Clone, Debug)]
pub struct ChunkLayout {
    /// Length of the chunk in bytes.
    pub len: u32,
    /// CRC of the chunk.
    pub crc: Crc,
    /// The file ranges that hold its bytes, in order.
    pub runs: Vec<Run>,
    /// The CRC of each block.
    pub crcs: Vec<Crc>,
}

/// The file layout of a sealed large chunk. `None` for an open chunk, whose file still changes, and for a small
/// one, which has no file of its own.
///
/// Errors: `ChunkMissing`; `ChecksumMismatch` if it is quarantined.
pub fn layout(shared: &Shared, name: ChunkName) -> Result<Option<ChunkLayout>> {
    check_good(shared, name)?;
    if shared.open_chunks.get(name).is_some() {
        return Ok(None);
    }
    match sealed(shared, name)? {
        Entry::File {
            len,
            crc,
            cuts,
            blocks,
        } => Ok(Some(ChunkLayout {
            len,
            crc,
            runs: layout::runs(&cuts, 0, len),
            crcs: blocks,
        })),
        Entry::Small { .. } => Ok(None),
    }
}

/// Opens the file of a chunk, for reading only.
///
/// Errors: `ChunkMissing`; `ChecksumMismatch` if it is quarantined or cannot be opened.
pub fn open_file(shared: &Shared, name: ChunkName) -> Result<File> {
    check_good(shared, name)?;
    File::open(shared.chunk_path(name)).map_err(|error| unreadable(name, error))
}

/// Returns `ChecksumMismatch` for a quarantined chunk, and `ChunkMissing` for one that recovery found missing.
pub fn check_good(shared: &Shared, name: ChunkName) -> Result<()> {
    if shared.missing.contains(name) {
        return Err(shared.missing(name));
    }
    match shared.quarantine.reason(name) {
        Some(reason) => Err(bad(name, format!("was quarantined: {reason}"))),
        None => Ok(()),
    }
}

/// The index entry of a chunk, or `ChunkMissing`.
fn sealed(shared: &Shared, name: ChunkName) -> Result<Entry> {
    let entry = shared.index.get(name)?;
    entry.ok_or_else(|| shared.missing(name))
}

/// Verifies a chunk's data against its entry. Evicts its cached pages first, to read from the device.
///
/// Errors: `ChecksumMismatch` if the data is corrupt or unreadable; `ChunkMissing` if the file is missing.
pub fn verify(path: &Path, name: ChunkName, entry: &Entry) -> Result<()> {
    let file = File::open(path).map_err(|error| unreadable(name, error))?;
    // Eviction is only a hint. If the kernel ignores it, this may verify cached pages.
    let forget = |at: u64, len: u32| {
        let len = std::num::NonZeroU64::new(u64::from(len));
        let _taken = rustix::fs::fadvise(&file, at, len, rustix::fs::Advice::DontNeed);
    };
    match entry {
        Entry::File {
            len, cuts, blocks, ..
        } => {
            forget(0, 0);
            let mut block = vec![0; BLOCK_LEN];
            for (at, crc) in blocks.iter().enumerate() {
                let from = (at * BLOCK_LEN) as u32;
                let bytes = &mut block[..(len - from).min(BLOCK_LEN as u32) as usize];
                read_runs(&file, cuts, from, bytes).map_err(|error| unreadable(name, error))?;
                if Crc::of(bytes) != *crc {
                    return Err(bad(
                        name,
                        format!("does not match its checksum at offset {from}"),
                    ));
                }
            }
            forget(0, 0);
            Ok(())
        }
        Entry::Small { len, crc, at, .. } => {
            forget(u64::from(*at), *len + RecordHead::LEN as u32);
            let bytes = read_record(&file, name, *len, *crc, *at)?;
            if Crc::of(&bytes) == *crc {
                Ok(())
            } else {
                Err(bad(name, "does not match its checksum".into()))
            }
        }
    }
}

/// The CRC of the first `len` bytes of a chunk, which must be at least that long. Combines the stored block CRCs,
/// and reads a block only if `len` ends inside it.
///
/// Errors: as [`verify`].
pub fn prefix_crc(path: &Path, name: ChunkName, entry: &Entry, len: u32) -> Result<Crc> {
    if len == entry.len() {
        return Ok(entry.crc());
    }
    let file = || File::open(path).map_err(|error| unreadable(name, error));
    let mismatch = || bad(name, "does not match its checksum".into());
    match entry {
        Entry::File {
            len: chunk_len,
            cuts,
            blocks,
            ..
        } => {
            let whole = len as usize / BLOCK_LEN;
            let from = (whole * BLOCK_LEN) as u32;
            let crc = checksum::whole(&blocks[..whole], u64::from(from));
            if from == len {
                return Ok(crc);
            }
            let mut block = vec![0; (chunk_len - from).min(BLOCK_LEN as u32) as usize];
            read_runs(&file()?, cuts, from, &mut block).map_err(|error| unreadable(name, error))?;
            if Crc::of(&block) != blocks[whole] {
                return Err(mismatch());
            }
            let rest = (len - from) as usize;
            Ok(crc.then(Crc::of(&block[..rest]), rest as u64))
        }
        Entry::Small {
            len: chunk_len,
            crc,
            at,
            ..
        } => {
            let bytes = read_record(&file()?, name, *chunk_len, *crc, *at)?;
            if Crc::of(&bytes) != *crc {
                return Err(mismatch());
            }
            Ok(Crc::of(&bytes[..len as usize]))
        }
    }
}

/// Fills `bytes` from a chunk file, starting at chunk offset `from`.
fn read_runs(file: &File, cuts: &[u32], from: u32, bytes: &mut [u8]) -> io::Result<()> {
    let mut rest = bytes;
    for run in layout::runs(cuts, from, rest.len() as u32) {
        let (part, after) = rest.split_at_mut(run.len as usize);
        file.read_exact_at(part, run.file_at)?;
        rest = after;
    }
    Ok(())
}

/// Reads the data of a segment record, and checks that its head matches the chunk.
pub fn read_record(file: &File, name: ChunkName, len: u32, crc: Crc, at: u32) -> Result<Bytes> {
    let mut bytes = vec![0; RecordHead::LEN + len as usize];
    file.read_exact_at(&mut bytes, u64::from(at))
        .map_err(|error| unreadable(name, error))?;
    check_record(&bytes, name, len, crc, at)?;
    Ok(Bytes::from(bytes).slice(RecordHead::LEN..))
}

/// Returns the head of a record if it agrees with the chunk's entry, which shows that the record was written as this
/// chunk.
pub fn check_record(
    record: &[u8],
    name: ChunkName,
    len: u32,
    crc: Crc,
    at: u32,
) -> Result<RecordHead> {
    let expected = RecordHead {
        pool: name.pool,
        nonce: u64::from_le_bytes(record[8..16].try_into().unwrap_or_default()),
        chunk: name.chunk,
        at,
        len,
        crc,
    };
    if RecordHead::decode(record, expected.nonce, u64::from(at)) == Some(expected) {
        Ok(expected)
    } else {
        Err(bad(name, "has a damaged record".into()))
    }
}

/// The error for a damaged chunk or segment.
pub fn bad(name: impl Display, why: String) -> Error {
    Error::new(Code::ChecksumMismatch, format!("{name} {why}"))
}

/// The error for a failed read of a chunk or segment.
pub fn unreadable(name: impl Display, error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::NotFound => {
            Error::new(Code::ChunkMissing, format!("the file of {name} is missing"))
        }
        io::ErrorKind::UnexpectedEof => bad(name, "is truncated".into()),
        io::ErrorKind::OutOfMemory => {
            Error::new(Code::Overloaded, format!("cannot read {name}: {error}"))
        }
        _ if rustix::io::Errno::from_io_error(&error) == Some(rustix::io::Errno::NOKEY) => {
            Error::new(
                Code::DiskFailed,
                format!("cannot read {name}: its directory is locked"),
            )
        }
        _ if crate::disk::directory::health::is_out_of_files(&error) => Error::new(
            Code::Overloaded,
            format!("cannot open {name}: {error}; raise the open-file limit (ulimit -n)"),
        ),
        _ => bad(name, format!("cannot be read: {error}")),
    }
}
