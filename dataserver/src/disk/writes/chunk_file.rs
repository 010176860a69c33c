//! A chunk file that is being written. Tracks which bytes are received, in flight and durable.

use super::bulk::BulkWrites;
use crate::disk::directory::data_file::{BUFFER_LEN, Buffer, Buffers, DataFile, is_aligned};
use crate::disk::directory::health::Health;
use crate::disk::directory::preallocation::Preallocation;
use crate::disk::format::chunk_format::{FOOTER_LEN_MAX, FlushRecord, Footer, Header, Owner};
use crate::disk::format::entry::Entry;
use crate::disk::format::layout::{self, DATA_AT, SECTOR_LEN};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::limits::{BLOCK_LEN, FLUSHES_MAX};
use quarry_common::{Code, Error, Result};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// The zeros that follow the data of an open file. The first half lets a full disk seal it. The second is where recovery
/// looks for a footer, and must find neither data nor the footer of an unfinished seal.
const TAIL_LEN: u64 = 2 * FOOTER_LEN_MAX as u64;

/// The length and checksums of a prefix of the chunk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prefix {
    /// Length in bytes.
    pub len: u32,
    /// CRC of the whole prefix.
    pub crc: Crc,
    /// CRC of each block; the last may not be full.
    pub blocks: Vec<Crc>,
    /// Cuts up to its end.
    pub cuts: Vec<u32>,
}

impl Prefix {
    /// Extends the prefix by `len` bytes. `crcs` has one CRC for each piece of them, split at the chunk's block
    /// boundaries.
    pub fn extend(&mut self, len: usize, crcs: &[Crc]) -> Result<()> {
        let refuse = || {
            Error::malformed(format!(
                "wrong number of CRCs for {len} bytes at offset {}: got {}",
                self.len,
                crcs.len()
            ))
        };
        let end = self.len as usize + len;
        let count = if len == 0 {
            0
        } else {
            end.div_ceil(BLOCK_LEN) - self.len as usize / BLOCK_LEN
        };
        if crcs.len() != count {
            return Err(refuse());
        }
        let mut at = self.len as usize;
        for crc in crcs {
            let piece_len = end.min((at / BLOCK_LEN + 1) * BLOCK_LEN) - at;
            match self.blocks.last_mut() {
                // This piece continues a block that a flush left partly filled.
                Some(last) if !at.is_multiple_of(BLOCK_LEN) => {
                    *last = last.then(*crc, piece_len as u64)
                }
                _ => self.blocks.push(*crc),
            }
            self.crc = self.crc.then(*crc, piece_len as u64);
            at += piece_len;
        }
        self.len = end as u32;
        Ok(())
    }

    /// The entry of a chunk that ends here.
    pub fn entry(&self) -> Entry {
        Entry::File {
            len: self.len,
            crc: self.crc,
            cuts: self.cuts.clone(),
            blocks: self.blocks.clone(),
        }
    }

    fn expect(&self, doing: &str, len: u32, crc: Crc) -> Result<()> {
        if (self.len, self.crc) == (len, crc) {
            return Ok(());
        }
        Err(Error::malformed(format!(
            "{doing} expects {len} bytes with CRC {crc:?}, but {} bytes with CRC {:?} were received",
            self.len, self.crc
        )))
    }
}

/// A chunk file that is open for writing.
pub struct ChunkFile {
    file: DataFile,
    owner: Owner,
    capacity: u32,
    buffer: Buffer,
    /// The file offset of the buffer's first byte.
    buffer_at: u64,
    received: Prefix,
    durable: Option<Prefix>,
    flushes: u32,
    file_len: u64,
    /// The length of the footer if the chunk reaches its capacity.
    footer_len: u64,
    preallocation: Preallocation,
    bulk: Option<Arc<BulkWrites>>,
}

impl ChunkFile {
    /// Creates the file and writes its header. Nothing is durable yet.
    pub fn create(
        path: &Path,
        owner: Owner,
        capacity: u32,
        preallocation: Preallocation,
        direct_io: bool,
        buffers: &Buffers,
        health: &Health,
    ) -> Result<ChunkFile> {
        let file = DataFile::create(path, direct_io, health)?;
        let footer_len = Footer {
            owner,
            len: capacity,
            crc: Crc(u32::MAX),
            cuts: vec![],
            blocks: vec![Crc(u32::MAX); (capacity as usize).div_ceil(BLOCK_LEN)],
        }
        .encode()
        .len() as u64;
        let mut this = ChunkFile {
            file,
            owner,
            capacity,
            buffer: buffers.take(),
            buffer_at: 0,
            received: Prefix::default(),
            durable: None,
            flushes: 0,
            file_len: SECTOR_LEN as u64,
            footer_len,
            preallocation,
            bulk: None,
        };
        this.write_sector(0, &Header { owner, capacity }.encode(), health)?;
        this.buffer_at = DATA_AT;
        Ok(this)
    }

    /// Reopens a file that recovery found without a footer, to seal it at its durable `prefix`.
    pub fn resume(
        path: &Path,
        owner: Owner,
        prefix: Prefix,
        direct_io: bool,
        buffers: &Buffers,
        health: &Health,
    ) -> Result<ChunkFile> {
        let file = DataFile::open(path, direct_io, health)?;
        let file_len = file.len()?;
        Ok(ChunkFile {
            file,
            owner,
            capacity: prefix.len,
            buffer: buffers.take(),
            buffer_at: layout::data_end(&prefix.cuts, prefix.len),
            received: prefix.clone(),
            durable: Some(prefix),
            flushes: FLUSHES_MAX,
            file_len,
            footer_len: 0,
            preallocation: Preallocation::default(),
            bulk: None,
        })
    }

    /// Makes the writes of whole frames yield to small work.
    pub fn pace_with(&mut self, bulk: Arc<BulkWrites>) {
        self.bulk = Some(bulk);
    }

    /// Allocates space for the next `len` bytes, and for more if the disk's `free` bytes allow it.
    pub fn allocate(&mut self, len: u32, free: u64, health: &Health) -> Result<()> {
        let received = self.received.len.saturating_add(len).min(self.capacity);
        let data_end = |len| layout::data_end(&self.received.cuts, len);
        // Sealing a full chunk then need not change the file's length.
        let full_len = data_end(self.capacity) + self.footer_len;
        let needed = full_len.min(data_end(received) + TAIL_LEN);
        if needed > self.file_len {
            let per_flush = received / (self.flushes + 1);
            let ahead = self.preallocation.renew(per_flush.into(), free);
            let end = full_len.min(needed + ahead - ahead % SECTOR_LEN as u64);
            // The sectors of unused flush records stay holes.
            self.file
                .allocate(self.file_len.max(DATA_AT)..end, health)?;
            self.file_len = end;
        }
        self.preallocation.shrink_to(self.file_len - needed);
        Ok(())
    }

    /// Receives the next bytes, which have been [allocated](ChunkFile::allocate).
    ///
    /// Errors: `Malformed` if they exceed the capacity or the number of CRCs is wrong; IO errors.
    pub fn append(&mut self, pieces: &[Bytes], crcs: &[Crc], health: &Health) -> Result<()> {
        let len: usize = pieces.iter().map(Bytes::len).sum();
        if len > (self.capacity - self.received.len) as usize {
            return Err(Error::malformed(format!(
                "{len} bytes at offset {} exceed the capacity ({} bytes) of chunk {}",
                self.received.len, self.capacity, self.owner.chunk
            )));
        }
        self.received.extend(len, crcs)?;
        if self.buffer.len() == 0
            && len == BUFFER_LEN
            && pieces.iter().all(|piece| is_aligned(piece))
        {
            // The same write that the buffer would make, without the copy.
            self.write_paced(len, health, |at, range| {
                self.file.write_pieces(at, &slice(pieces, range), health)
            })?;
            self.buffer_at += len as u64;
            return Ok(());
        }
        pieces.iter().try_for_each(|piece| self.push(piece, health))
    }

    /// Writes a flush record, and syncs it together with the received data.
    ///
    /// Errors: `Malformed` if `len` and `crc` do not match the received data; `FlushesUsedUp`; IO errors.
    pub fn flush(&mut self, len: u32, crc: Crc, health: &Health) -> Result<()> {
        self.received.expect("a flush", len, crc)?;
        if self
            .durable
            .as_ref()
            .is_some_and(|durable| durable.len == len)
        {
            return Ok(());
        }
        if self.flushes == FLUSHES_MAX {
            return Err(Error::new(
                Code::FlushesUsedUp,
                format!(
                    "chunk {} has reached the limit of {FLUSHES_MAX} flushes: seal it and continue in a new chunk",
                    self.owner.chunk
                ),
            ));
        }
        if !self.buffer.len().is_multiple_of(SECTOR_LEN) {
            // Leave the rest of this sector unused, so that no later torn write can damage its acknowledged bytes.
            self.received.cuts.push(len);
        }
        self.end_data(health)?;
        let record = FlushRecord {
            owner: self.owner,
            sequence: self.flushes,
            len,
            crc,
            cuts: self.received.cuts.clone(),
        };
        self.write_out(health)?;
        let data_at = self.buffer_at;
        health.require(
            data_at == layout::data_end(&self.received.cuts, len),
            "the data ends where recovery expects it",
        )?;
        self.write_sector(
            layout::flush_record_at(self.flushes),
            &record.encode(),
            health,
        )?;
        self.buffer_at = data_at;
        self.flushes += 1;
        // One sync covers the data and the record. They may reach the disk in any order, because recovery trusts
        // the record only if the data matches its CRC.
        self.file.sync(health)?;
        health.require(
            self.buffer.len() == 0,
            "a flush leaves no byte in the buffer",
        )?;
        self.durable = Some(self.received.clone());
        Ok(())
    }

    /// Makes the whole chunk durable, with its footer at the end of the file.
    ///
    /// Errors: as [`ChunkFile::flush`].
    pub fn seal(&mut self, len: u32, crc: Crc, health: &Health) -> Result<Entry> {
        self.received.expect("a seal", len, crc)?;
        self.end_data(health)?;
        self.finish(health)
    }

    /// Seals the chunk at its last flush. Returns `None` if it was never flushed.
    pub fn finish_at_flush(&mut self, health: &Health) -> Result<Option<Entry>> {
        let Some(durable) = self.durable.clone() else {
            return Ok(None);
        };
        self.buffer.clear();
        self.buffer_at = layout::data_end(&durable.cuts, durable.len);
        self.received = durable;
        self.finish(health).map(Some)
    }

    /// Closes the file, and returns its buffer to the pool.
    pub fn close(self, buffers: &Buffers) {
        buffers.give(self.buffer);
    }

    /// The durable prefix, which ends at the last flush.
    pub fn durable(&self) -> Option<&Prefix> {
        self.durable.as_ref()
    }

    /// Frees the preallocated space beyond the written data.
    pub fn free_reserved(&mut self, health: &Health) -> Result<()> {
        self.preallocation.shrink_to(0);
        self.file.set_len(self.buffer_at, health)
    }

    fn finish(&mut self, health: &Health) -> Result<Entry> {
        let Prefix {
            len,
            crc,
            cuts,
            blocks,
        } = self.received.clone();
        health.require(
            blocks.len() == (len as usize).div_ceil(BLOCK_LEN),
            "every block has a CRC",
        )?;
        health.require(
            self.durable
                .as_ref()
                .is_none_or(|durable| durable.len <= len),
            "a seal keeps every flushed byte",
        )?;
        self.push(
            &Footer {
                owner: self.owner,
                len,
                crc,
                cuts,
                blocks,
            }
            .encode(),
            health,
        )?;
        self.write_out(health)?;
        // Truncation loses no acknowledged data, because all flushes end before the footer. If a power cut persists
        // the new length without the footer, recovery uses the flush records.
        self.preallocation.shrink_to(0);
        if self.file_len != self.buffer_at {
            self.file.set_len(self.buffer_at, health)?;
            self.file_len = self.buffer_at;
        }
        self.file.sync(health)?;
        Ok(self.received.entry())
    }

    fn push(&mut self, mut bytes: &[u8], health: &Health) -> Result<()> {
        while !bytes.is_empty() {
            let taken = self.buffer.push(bytes);
            bytes = &bytes[taken..];
            if self.buffer.is_full() {
                self.write_out(health)?;
            }
        }
        Ok(())
    }

    /// Pads the buffer's last sector with zeros, and writes the buffer if that fills it.
    fn end_data(&mut self, health: &Health) -> Result<()> {
        self.buffer.pad_to(SECTOR_LEN);
        if self.buffer.is_full() { self.write_out(health) } else { Ok(()) }
    }

    fn write_out(&mut self, health: &Health) -> Result<()> {
        if self.buffer.len() > 0 {
            self.write_paced(self.buffer.len(), health, |at, range| {
                self.file.write(at, &self.buffer.bytes()[range], health)
            })?;
            self.buffer_at += self.buffer.len() as u64;
            self.buffer.clear();
        }
        Ok(())
    }

    /// Writes the next `len` bytes by calling `write` with a file offset and a range of those bytes.
    fn write_paced(
        &self,
        len: usize,
        health: &Health,
        write: impl Fn(u64, Range<usize>) -> Result<()>,
    ) -> Result<()> {
        let write = |range: Range<usize>| write(self.buffer_at + range.start as u64, range);
        match &self.bulk {
            Some(bulk) if len == BUFFER_LEN => bulk.write(len, write, || self.file.sync(health)),
            _ => write(0..len),
        }
    }

    /// Writes a record into a sector of its own.
    fn write_sector(&mut self, at: u64, record: &[u8], health: &Health) -> Result<()> {
        self.write_out(health)?;
        self.buffer.push(record);
        self.buffer.pad_to(SECTOR_LEN);
        self.file.write(at, self.buffer.bytes(), health)?;
        self.buffer.clear();
        Ok(())
    }
}

/// The parts of `pieces` that hold this range of their bytes.
fn slice(pieces: &[Bytes], range: Range<usize>) -> Vec<Bytes> {
    let mut at = 0;
    let mut parts = Vec::new();
    for piece in pieces {
        let start = range.start.max(at);
        let end = range.end.min(at + piece.len());
        if start < end {
            parts.push(piece.slice(start - at..end - at));
        }
        at += piece.len();
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::checksum;

    #[test]
    fn piece_crcs_combine_into_block_crcs() {
        let bytes: Vec<u8> = (0..300_000u32).map(|i| ((i * 7) >> 2) as u8).collect();
        let mut prefix = Prefix::default();
        for end in [10, 100, 65_536, 65_537, 200_000, 200_000, 300_000] {
            let mut at = prefix.len as usize;
            let mut crcs = Vec::new();
            let len = end - at;
            while at < end {
                let to = end.min((at / BLOCK_LEN + 1) * BLOCK_LEN);
                crcs.push(Crc::of(&bytes[at..to]));
                at = to;
            }
            prefix.extend(len, &crcs).unwrap();
            assert_eq!(
                (prefix.crc, &prefix.blocks),
                (Crc::of(&bytes[..end]), &checksum::blocks(&bytes[..end]))
            );
        }
        assert!(prefix.extend(1, &[]).is_err());
        assert!(prefix.extend(0, &[Crc(1)]).is_err());
        assert!(prefix.extend(BLOCK_LEN, &[Crc(1)]).is_err());
    }
}
