//! Writes small chunks with group commit: one thread per disk, and one write and one sync per
//! batch.
//!
//! A segment grows by writing zeros ahead. Syncing space that was already written needs no journal
//! commit, so it does not wait for other files' syncs. On a busy machine, 32 writers of 4 KiB
//! reached 49,000 to 60,000 writes per second this way, against 4,000 to 10,000 with a growing or
//! preallocated file.
//!
//! After each start, the first small chunk opens a new segment, so nothing is ever written after a
//! torn batch.

use super::open_chunks::ChunkGuard;
use super::writer::answer;
use crate::disk::directory::data_file::{BUFFER_LEN, Buffer, DataFile, sync_directory};
use crate::disk::format::entry::Entry;
use crate::disk::format::layout::SECTOR_LEN;
use crate::disk::format::name::ChunkName;
use crate::disk::format::segment_format::{
    BATCHES_AT, RecordHead, SEGMENT_LEN_MAX, SegmentHeader, SegmentId,
};
use crate::disk::shared::Shared;
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::{Code, Error, Result};
use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

/// Limit on queued groups of small chunks. A group is written with one sync, so it must fit in one buffer.
pub const QUEUE_LEN: usize = 256;

/// How many zeros are written ahead at a time.
const AHEAD_LEN: u64 = 4 << 20;

/// The least length of a segment that is closed because its chunks are being deleted.
const SHORT_LEN_MIN: u64 = 12 << 20;

/// Deletions in this many earlier short segments keep the active one short too.
const RECENT_MAX: usize = 8;

/// A queued write of a small chunk.
pub struct SmallWrite {
    /// The right to write it.
    pub claim: ChunkGuard,
    /// The chunk's bytes.
    pub data: Bytes,
    /// The CRC of `data`.
    pub crc: Crc,
    /// Whether it may replace an existing replica.
    pub replaces: bool,
    /// Receives the result.
    pub reply: oneshot::Sender<Result<()>>,
}

/// The segment that is being written.
struct Active {
    file: DataFile,
    segment: SegmentId,
    nonce: u64,
    /// The offset of the next batch.
    at: u64,
    /// The offset up to which zeros were written.
    zeroed_until: u64,
    /// The bytes of all its records, live or deleted.
    written: u64,
}

/// The state of the segment writer's thread.
pub struct SegmentWriter {
    shared: Arc<Shared>,
    next: SegmentId,
    active: Option<Active>,
    /// The latest segments that were closed early, with the bytes of their records.
    recent: VecDeque<(SegmentId, u64)>,
    buffer: Buffer,
    /// A group that did not fit into the last batch.
    left: Option<Vec<SmallWrite>>,
}

impl SegmentWriter {
    /// A writer whose first segment is `next`, which must not exist.
    pub fn new(shared: Arc<Shared>, next: SegmentId) -> SegmentWriter {
        let buffer = shared.buffers.take();
        SegmentWriter {
            shared,
            next,
            active: None,
            recent: VecDeque::new(),
            buffer,
            left: None,
        }
    }

    /// Writes queued chunks until the queue is closed.
    pub fn run(mut self, mut queue: mpsc::Receiver<Vec<SmallWrite>>) {
        while let Some(first) = self.left.take().or_else(|| queue.blocking_recv()) {
            self.close_if_dying();
            let gathered = self.gather(first, &mut queue);
            let batch = self.admit(gathered);
            if batch.is_empty() {
                continue;
            }
            let result = self.write(&batch);
            if let Err(error) = &result {
                tracing::warn!("writing {} small chunks failed: {error}", batch.len());
            }
            for SmallWrite { claim, reply, .. } in batch {
                // Release the claim before replying, because the caller may read the chunk immediately.
                match &result {
                    Ok(()) => drop(claim),
                    Err(_) => claim.spend(),
                }
                answer(reply, result.clone());
            }
        }
        if let Some(active) = self.active.take()
            && let Err(error) = active.file.set_len(active.at, &self.shared.health)
        {
            tracing::warn!("{error}; the segment keeps its zero padding");
        }
    }

    /// Closes the segment once a sixteenth of it, or of a recent one, has been deleted. Compaction skips the active
    /// segment, and needs space for a segment and its copy, so short-lived chunks belong in short segments. Deletions lag
    /// behind a fast writer, whose segment would be long by the time that they reach it.
    fn close_if_dying(&mut self) {
        let is_dying = |(segment, written): (SegmentId, u64)| {
            self.shared.index.live_in(segment) < written - written / 16
        };
        let closed = self.active.take_if(|active| {
            let mut segments = self
                .recent
                .iter()
                .copied()
                .chain([(active.segment, active.written)]);
            active.at >= SHORT_LEN_MIN && segments.any(is_dying)
        });
        if let Some(active) = closed {
            self.recent.push_front((active.segment, active.written));
            self.recent.truncate(RECENT_MAX);
            if let Err(error) = active.file.set_len(active.at, &self.shared.health) {
                tracing::warn!("{error}; the segment keeps its zero padding");
            }
            self.shared.set_active_segment(None);
        }
    }

    /// Adds to `batch` the waiting groups that fit into the same write.
    fn gather(
        &mut self,
        mut batch: Vec<SmallWrite>,
        queue: &mut mpsc::Receiver<Vec<SmallWrite>>,
    ) -> Vec<SmallWrite> {
        let mut len = records_len(&batch);
        while let Ok(group) = queue.try_recv() {
            len += records_len(&group);
            if len > BUFFER_LEN {
                self.left = Some(group);
                break;
            }
            batch.extend(group);
        }
        batch
    }

    /// Returns the writes that may proceed, and fails the others. A write that replaces nothing comes from a
    /// client, so it needs an unused id and must leave the reserve for client writes free.
    fn admit(&self, batch: Vec<SmallWrite>) -> Vec<SmallWrite> {
        let new = batch.iter().filter(|write| !write.replaces);
        let len: u64 = new.map(|write| write.data.len() as u64).sum();
        let space = match len {
            0 => Ok(()),
            len => self.shared.check_space(len).map(drop),
        };
        let mut admitted = Vec::with_capacity(batch.len());
        for write in batch {
            let unused = || self.shared.check_unused(write.claim.name());
            let refused =
                if write.replaces { None } else { space.clone().and_then(|()| unused()).err() };
            match refused {
                None => {
                    write.claim.open();
                    admitted.push(write);
                }
                Some(error) => {
                    drop(write.claim);
                    answer(write.reply, Err(error));
                }
            }
        }
        admitted
    }

    /// Makes a batch durable and readable.
    fn write(&mut self, batch: &[SmallWrite]) -> Result<()> {
        let health = &self.shared.health;
        health.check()?;
        // The buffer would silently drop the excess.
        if records_len(batch) > BUFFER_LEN {
            return Err(Error::bug("a group of small chunks exceeds one write"));
        }
        // `admit` has already applied the larger reserve to clients' chunks.
        self.shared.check_collect_space(BUFFER_LEN as u64)?;
        let active = match &mut self.active {
            Some(active) if active.takes_more(&self.shared) => active,
            _ => {
                let created = create(&self.shared, self.next, &mut self.buffer);
                self.shared.set_active_segment(Some(self.next));
                self.next.0 += 1;
                self.active.insert(created?)
            }
        };
        self.buffer.clear();
        let mut entries = Vec::with_capacity(batch.len());
        for write in batch {
            let name = write.claim.name();
            let at = (active.at + self.buffer.len() as u64) as u32;
            let len = write.data.len() as u32;
            let head = RecordHead {
                pool: name.pool,
                nonce: active.nonce,
                chunk: name.chunk,
                at,
                len,
                crc: write.crc,
            };
            self.buffer.push(&head.encode());
            self.buffer.push(&write.data);
            self.buffer.pad_to(RecordHead::ALIGN);
            entries.push((
                name,
                Entry::Small {
                    len,
                    crc: write.crc,
                    segment: active.segment,
                    at,
                },
            ));
        }
        self.buffer.pad_to(SECTOR_LEN);
        let end = active.at + self.buffer.len() as u64;
        self.shared
            .health
            .require(end <= SEGMENT_LEN_MAX, "a batch fits into its segment")?;
        let small_work = &self.shared.bulk.small_work;
        let has_clients = batch.iter().any(|write| !write.replaces);
        let sync = has_clients.then(|| small_work.begin_sync());
        let mut written = active.put(self.buffer.bytes(), end, &self.shared);
        drop(sync);
        if written.is_ok() && batch.iter().any(|write| write.replaces) {
            // Verify the copies before the index points to them, because their sources may be deleted afterwards.
            written = active.read_back(self.buffer.bytes(), &self.shared);
        }
        if let Err(error) = written {
            // The batch may be torn, and nothing may follow a torn batch. The next one opens a new segment.
            self.active = None;
            self.shared.set_active_segment(None);
            return Err(error);
        }
        active.at = end;
        active.written += records_len(batch) as u64;
        let index = &self.shared.index;
        let replaced = batch.iter().filter(|write| write.replaces);
        let replaced: Vec<ChunkName> = replaced.map(|write| write.claim.name()).collect();
        index
            .put_segment(&replaced, &entries, active.segment, end)
            .map_err(|error| self.shared.index_failed(&error))
    }
}

impl Active {
    /// Whether the next batch can go into this segment. In a file that was deleted or replaced, it would be lost.
    fn takes_more(&self, shared: &Shared) -> bool {
        self.at + BUFFER_LEN as u64 <= SEGMENT_LEN_MAX
            && !shared.retired.contains(self.segment)
            && self.file.is_in_place()
    }

    fn put(&mut self, bytes: &[u8], end: u64, shared: &Shared) -> Result<()> {
        if end > self.zeroed_until {
            shared.health.require(
                self.at <= self.zeroed_until,
                "zeros never overwrite a batch",
            )?;
            let mut zeros = shared.buffers.take();
            zeros.push(&[0; SECTOR_LEN]);
            zeros.pad_to(BUFFER_LEN);
            // Zeros must take neither the reserve for repair nor the last space of the clients.
            let is_tight = shared.space().is_ok_and(|space| {
                space.lacking(u16::from(shared.free_percent) * 10, 4 * AHEAD_LEN) > 0
            });
            let until = if is_tight {
                end
            } else {
                (self.zeroed_until + AHEAD_LEN).min(SEGMENT_LEN_MAX)
            };
            let mut result = Ok(());
            while self.zeroed_until < until && result.is_ok() {
                let len = (until - self.zeroed_until).min(BUFFER_LEN as u64);
                let bytes = &zeros.bytes()[..len as usize];
                result = self.file.write(self.zeroed_until, bytes, &shared.health);
                self.zeroed_until += len;
            }
            shared.buffers.give(zeros);
            result?;
        }
        self.file.write(self.at, bytes, &shared.health)?;
        self.file.sync(&shared.health)
    }

    /// Reads back the last batch and compares it with `bytes`. A mismatch fails the disk.
    fn read_back(&self, bytes: &[u8], shared: &Shared) -> Result<()> {
        let path = shared.segment_path(self.segment);
        let failed = |error| crate::disk::directory::health::io_error("read back", &path, error);
        let file = File::open(&path).map_err(failed)?;
        // Without direct IO the batch is still cached. Ask the kernel to evict it, so that the read reaches the
        // device.
        let len = std::num::NonZeroU64::new(bytes.len() as u64);
        let _taken = rustix::fs::fadvise(&file, self.at, len, rustix::fs::Advice::DontNeed);
        let mut found = vec![0; bytes.len()];
        file.read_exact_at(&mut found, self.at).map_err(failed)?;
        if found == bytes {
            Ok(())
        } else if !self.file.is_in_place() {
            Err(failed(std::io::ErrorKind::NotFound.into()))
        } else {
            Err(shared.health.fail(format!(
                "{} does not contain the data written to it at offset {}",
                path.display(),
                self.at
            )))
        }
    }
}

/// The bytes that the records of these chunks take in a segment.
fn records_len(writes: &[SmallWrite]) -> usize {
    let lens = writes.iter().map(|write| write.data.len());
    lens.map(RecordHead::record_len_of).sum()
}

/// Creates a segment; its name and header are durable when this returns.
fn create(shared: &Shared, segment: SegmentId, buffer: &mut Buffer) -> Result<Active> {
    let path = shared.segment_path(segment);
    let file = DataFile::create(&path, shared.direct_io, &shared.health)?;
    let header = SegmentHeader {
        cluster: shared.identity.cluster,
        disk: shared.identity.disk,
        segment,
        nonce: rand::random(),
    };
    buffer.clear();
    buffer.push(&header.encode());
    file.write(0, buffer.bytes(), &shared.health)?;
    file.sync(&shared.health)?;
    sync_directory(&shared.paths.segments, &shared.health)?;
    Ok(Active {
        file,
        segment,
        nonce: header.nonce,
        at: BATCHES_AT,
        zeroed_until: BATCHES_AT,
        written: 0,
    })
}

/// The error for a write to a disk that is stopping.
pub fn stopped() -> Error {
    Error::new(Code::Stopping, "the disk is stopping")
}
