//! Verifies one chunk against its index entry.

use super::device::{DeviceReader, Window};
use crate::disk::format::chunk_format::{FOOTER_LEN_MAX, FlushRecord, Footer, Header, Owner};
use crate::disk::format::entry::Entry;
use crate::disk::format::layout::{self, SECTOR_LEN};
use crate::disk::format::name::ChunkName;
use crate::disk::format::segment_format::RecordHead;
use crate::disk::reads::reading::{bad, check_record};
use crate::disk::shared::Shared;
use bytes::Bytes;
use quarry_common::Result;
use quarry_common::checksum::Crc;
use quarry_common::limits::{BLOCK_LEN, FLUSHES_MAX};

/// Verifies every byte of a sealed chunk's file, or its record in a segment. Rebuilding the index depends on the header
/// and the footer, so they count as much as the data.
///
/// # Errors
/// `ChecksumMismatch` or `ChunkMissing` for a damaged replica; other errors do not imply damage.
pub fn verify(
    shared: &Shared,
    name: ChunkName,
    entry: &Entry,
    reader: &mut DeviceReader<'_>,
) -> Result<()> {
    let Entry::File {
        len,
        crc,
        cuts,
        blocks,
    } = entry
    else {
        return verify_data(shared, name, entry, reader);
    };
    let owner = shared.owner(name);
    let mut file = reader.open(&shared.chunk_path(name), shared.direct_io, name.to_string())?;
    verify_front(&mut file, name, owner)?;
    verify_blocks(&mut file, name, *len, cuts, blocks)?;
    let footer = Footer {
        owner,
        len: *len,
        crc: *crc,
        cuts: cuts.clone(),
        blocks: blocks.clone(),
    };
    let footer = footer.encode();
    let at = layout::data_end(cuts, *len);
    if file.get(at, footer.len())? != footer || file.file_len() != at + footer.len() as u64 {
        return Err(bad(name, "has a damaged footer".into()));
    }
    Ok(())
}

/// Verifies only the data, which is all that an open chunk has in its final form.
///
/// # Errors
/// As [`verify`].
pub fn verify_data(
    shared: &Shared,
    name: ChunkName,
    entry: &Entry,
    reader: &mut DeviceReader<'_>,
) -> Result<()> {
    let path = shared.path_of(name, entry);
    let mut file = reader.open(&path, shared.direct_io, name.to_string())?;
    match entry {
        Entry::File {
            len, cuts, blocks, ..
        } => verify_blocks(&mut file, name, *len, cuts, blocks),
        Entry::Small { len, crc, at, .. } => {
            file.limit_read_ahead(0);
            read_record(&mut file, name, *len, *crc, *at).map(drop)
        }
    }
}

/// Reads and verifies a record of a segment.
///
/// # Errors
/// As [`verify`].
pub fn read_record(
    file: &mut Window<'_>,
    name: ChunkName,
    len: u32,
    crc: Crc,
    at: u32,
) -> Result<(RecordHead, Bytes)> {
    let record = file.get(u64::from(at), RecordHead::LEN + len as usize)?;
    let head = check_record(record, name, len, crc, at)?;
    let data = &record[RecordHead::LEN..];
    if Crc::of(data) == crc {
        Ok((head, Bytes::copy_from_slice(data)))
    } else {
        Err(bad(name, "does not match its checksum".into()))
    }
}

/// Whether the space after a sealed chunk's data differs from both possible footer lengths.
pub fn has_wrong_len(entry: &Entry, file_len: u64) -> bool {
    let Entry::File { len, cuts, .. } = entry else {
        return false;
    };
    let footer_len = file_len.saturating_sub(layout::data_end(cuts, *len));
    footer_len != SECTOR_LEN as u64 && footer_len != FOOTER_LEN_MAX as u64
}

/// Verifies the header and the flush records.
fn verify_front(file: &mut Window<'_>, name: ChunkName, owner: Owner) -> Result<()> {
    let sector = file.get(0, SECTOR_LEN)?;
    let header = Header::decode(sector).ok();
    if let Some(other) = header.as_ref().filter(|header| header.owner != owner) {
        let Owner { chunk, disk, .. } = other.owner;
        return Err(bad(
            name,
            format!("has the file of chunk {chunk} on disk {disk}"),
        ));
    }
    if !header.is_some_and(|header| is_zero(&sector[header.encode().len()..])) {
        return Err(bad(name, "has a damaged header".into()));
    }
    for sequence in 0..FLUSHES_MAX {
        let sector = file.get(layout::flush_record_at(sequence), SECTOR_LEN)?;
        let is_intact = |record: FlushRecord| {
            (record.owner, record.sequence) == (owner, sequence)
                && is_zero(&sector[record.encode().len()..])
        };
        if !is_zero(sector) && !FlushRecord::decode(sector).is_ok_and(is_intact) {
            return Err(bad(name, "has a damaged flush record".into()));
        }
    }
    Ok(())
}

/// Verifies each block, and the zeros that fill up the last sector of each run.
fn verify_blocks(
    file: &mut Window<'_>,
    name: ChunkName,
    len: u32,
    cuts: &[u32],
    blocks: &[Crc],
) -> Result<()> {
    for (from, expected) in (0..len).step_by(BLOCK_LEN).zip(blocks) {
        let mut crc = crc32fast::Hasher::new();
        let mut is_padded = true;
        let mut end = from;
        for run in layout::runs(cuts, from, (len - from).min(BLOCK_LEN as u32)) {
            end += run.len;
            let run_end = run.file_at + u64::from(run.len);
            let padding = if end == len || cuts.contains(&end) {
                (layout::sector_end(run_end) - run_end) as usize
            } else {
                0
            };
            let bytes = file.get(run.file_at, run.len as usize + padding)?;
            let (data, padding) = bytes.split_at(run.len as usize);
            crc.update(data);
            is_padded &= is_zero(padding);
        }
        if Crc(crc.finalize()) != *expected {
            let why = format!("does not match its checksum at offset {from}");
            return Err(bad(name, why));
        }
        if !is_padded {
            return Err(bad(
                name,
                format!("has damaged padding after offset {from}"),
            ));
        }
    }
    Ok(())
}

/// Whether at most a sector of bytes is all zeros.
fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; SECTOR_LEN] = [0; SECTOR_LEN];
    bytes == &ZEROS[..bytes.len()]
}
