//! Determines the state of a chunk file from its contents alone.

use crate::disk::directory::health::{io_error, is_bad_sector};
use crate::disk::format::chunk_format::{FOOTER_LEN_MAX, FlushRecord, Footer, Header, Owner};
use crate::disk::format::entry::Entry;
use crate::disk::format::layout::{self, SECTOR_LEN};
use crate::disk::format::name::ChunkName;
use crate::disk::writes::chunk_file::Prefix;
use quarry_common::checksum::{self, Crc};
use quarry_common::limits::{BLOCK_LEN, FLUSHES_MAX};
use quarry_common::{Code, Result};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The result of examining a chunk file.
pub enum FileState {
    /// The file has a valid footer. Its data was not read.
    Sealed { entry: Entry, was_flushed: bool },
    /// The data verifies up to a flush, but more may have been acknowledged. The file is not modified.
    Part(Entry),
    /// The file is not sealed, and this prefix verifies.
    Open(Prefix),
    /// The file has no trace of a flush or seal.
    Nothing,
    /// The file may hold acknowledged data that cannot be recovered.
    Damaged(String),
}

/// The entry for the longest flushed prefix that verifies, for a chunk file that does not match its index entry.
///
/// A power cut during a seal can persist the footer without the data before it, and recovery builds the index entry
/// from that footer. The data of earlier, acknowledged flushes is still intact.
pub fn part_of(path: &Path, owner: Owner) -> Result<Option<Entry>> {
    let failed = |error| io_error("read", path, error);
    let file = File::open(path).map_err(failed)?;
    let file_len = file.metadata().map_err(failed)?.len();
    let mut front = vec![0; file_len.min(layout::DATA_AT) as usize];
    file.read_exact_at(&mut front, 0).map_err(failed)?;
    let Ok(records) = flush_records(path, &front, owner)? else {
        return Ok(None);
    };
    let prefix = longest(&file, &records).map_err(failed)?;
    Ok(prefix.map(|prefix| prefix.entry()))
}

/// The flush records in the `front` of a chunk file, longest first. If a record names another owner, returns that
/// owner as the inner error.
fn flush_records(
    path: &Path,
    front: &[u8],
    owner: Owner,
) -> Result<Result<Vec<FlushRecord>, Owner>> {
    let mut records: Vec<FlushRecord> = Vec::new();
    for sequence in 0..FLUSHES_MAX {
        let at = layout::flush_record_at(sequence) as usize;
        let Some(sector) = front.get(at..at + SECTOR_LEN) else {
            break;
        };
        match FlushRecord::decode(sector) {
            Ok(record) if record.owner != owner => return Ok(Err(record.owner)),
            Ok(record) if record.sequence == sequence => records.push(record),
            Err(error) if error.code == Code::TooNew => return Err(error.context(path.display())),
            Ok(_) | Err(_) => {}
        }
    }
    records.sort_by_key(|record| std::cmp::Reverse(record.len));
    Ok(Ok(records))
}

/// Determines the state of a chunk file that has no index entry.
pub fn examine(path: &Path, owner: Owner) -> Result<FileState> {
    let failed = |error| io_error("read", path, error);
    let of_another = |owner: Owner| {
        let (pool, chunk) = (owner.pool, owner.chunk);
        let name = ChunkName { pool, chunk };
        Ok(FileState::Damaged(format!(
            "the file belongs to {name} on disk {} of cluster {}",
            owner.disk, owner.cluster
        )))
    };
    let file = File::open(path).map_err(failed)?;
    let file_len = file.metadata().map_err(failed)?.len();
    let mut end = vec![0; file_len.min(FOOTER_LEN_MAX as u64) as usize];
    let end_at = file_len - end.len() as u64;
    file.read_exact_at(&mut end, end_at).map_err(failed)?;
    let mut front = vec![0; file_len.min(layout::DATA_AT) as usize];
    file.read_exact_at(&mut front, 0).map_err(failed)?;
    let records = match flush_records(path, &front, owner)? {
        Ok(records) => records,
        Err(other) => return of_another(other),
    };

    match Footer::decode_end(&end) {
        Ok((footer, footer_len)) => {
            if footer.owner != owner {
                return of_another(footer.owner);
            }
            let Footer {
                len,
                crc,
                cuts,
                blocks,
                ..
            } = footer;
            if layout::data_end(&cuts, len) + footer_len as u64 != file_len
                || checksum::whole(&blocks, u64::from(len)) != crc
            {
                return Ok(FileState::Damaged(
                    "its length does not match its footer".into(),
                ));
            }
            // A power cut during the seal may have persisted the footer but not the data before it. Readers detect
            // that block by block. But a block that spans a flush has one checksum, so losing its tail would also
            // make its acknowledged bytes unreadable. Verify such blocks now, and fall back to the longest intact
            // flush.
            let mut block = vec![0; BLOCK_LEN];
            for record in &records {
                let inside = record.len % BLOCK_LEN as u32;
                let first = record.len / BLOCK_LEN as u32;
                if inside == 0 || record.len >= len {
                    continue;
                }
                let from = record.len - inside;
                let block_len = (len - from).min(BLOCK_LEN as u32) as usize;
                let block = &mut block[..block_len];
                let is_read = read_data(&file, &cuts, from, block).map_err(failed)?;
                if is_read && blocks.get(first as usize) == Some(&Crc::of(block)) {
                    continue;
                }
                if let Some(prefix) = longest(&file, &records).map_err(failed)? {
                    return Ok(FileState::Part(prefix.entry()));
                }
            }
            let entry = Entry::File {
                len,
                crc,
                cuts,
                blocks,
            };
            let was_flushed = !records.is_empty();
            return Ok(FileState::Sealed { entry, was_flushed });
        }
        Err(error) if error.code == Code::TooNew => return Err(error.context(path.display())),
        Err(_) => {}
    }

    if let Some(prefix) = longest(&file, &records).map_err(failed)? {
        // If the footer, another flush record or its data is damaged, more may have been acknowledged. Do not
        // truncate the file then, so that an operator can still recover the rest.
        let was_longer = records.first().is_some_and(|first| first.len > prefix.len);
        return Ok(
            if was_longer || has_damaged_record(&front) || Footer::is_hinted(&end) {
                FileState::Part(prefix.entry())
            } else {
                FileState::Open(prefix)
            },
        );
    }
    if !records.is_empty() {
        return Ok(FileState::Damaged(
            "none of its flushed prefixes passes verification".into(),
        ));
    }
    match Header::decode(&front) {
        Ok(header) if header.owner != owner => of_another(header.owner),
        Err(error) if error.code == Code::TooNew => Err(error.context(path.display())),
        _ if Footer::is_hinted(&end) => Ok(FileState::Damaged("its footer is damaged".into())),
        // The record may just be torn, and so never acknowledged. In that case no file refers to the chunk, and
        // garbage collection removes it.
        _ if has_damaged_record(&front) => Ok(FileState::Damaged(
            "none of its flush records is intact".into(),
        )),
        _ => Ok(FileState::Nothing),
    }
}

/// Whether a flush record's sector is neither all zeros nor a valid record.
fn has_damaged_record(front: &[u8]) -> bool {
    let sector_of = |sequence| {
        let at = layout::flush_record_at(sequence) as usize;
        front.get(at..at + SECTOR_LEN)
    };
    (0..FLUSHES_MAX).filter_map(sector_of).any(|sector| {
        let is_unused = sector.iter().all(|byte| *byte == 0);
        !is_unused && FlushRecord::decode(sector).is_err()
    })
}

/// The prefix of the longest flush whose bytes verify; the longest comes first in `records`.
fn longest(file: &File, records: &[FlushRecord]) -> std::io::Result<Option<Prefix>> {
    for record in records {
        if let Some(prefix) = verify(file, record)? {
            return Ok(Some(prefix));
        }
    }
    Ok(None)
}

/// The prefix that a flush record describes, if the data matches the record's CRC.
fn verify(file: &File, record: &FlushRecord) -> std::io::Result<Option<Prefix>> {
    let mut blocks = Vec::new();
    let mut block = vec![0; BLOCK_LEN];
    let mut from = 0;
    while from < record.len {
        let len = (record.len - from).min(BLOCK_LEN as u32);
        let block = &mut block[..len as usize];
        if !read_data(file, &record.cuts, from, block)? {
            return Ok(None);
        }
        blocks.push(Crc::of(block));
        from += len;
    }
    let right = checksum::whole(&blocks, u64::from(record.len)) == record.crc;
    Ok(right.then(|| Prefix {
        len: record.len,
        crc: record.crc,
        blocks,
        cuts: record.cuts.clone(),
    }))
}

/// Fills `rest` from chunk offset `from`. Returns `false` if the file is too short or has a bad sector there.
fn read_data(file: &File, cuts: &[u32], from: u32, mut rest: &mut [u8]) -> std::io::Result<bool> {
    for run in layout::runs(cuts, from, rest.len() as u32) {
        let (part, after) = rest.split_at_mut(run.len as usize);
        match file.read_exact_at(part, run.file_at) {
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(false),
            // A shorter prefix that ends before the bad sector may still verify.
            Err(error) if is_bad_sector(&error) => return Ok(false),
            result => result?,
        }
        rest = after;
    }
    Ok(true)
}
