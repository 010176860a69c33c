//! Assembles the contents of a file: splits writes into ranges at multiples of 64 MiB or into
//! [spread chunks](super::spreading), keeps several ranges in flight, and collects their extents in order. It can also
//! coalesce short, scattered writes into shared chunks.

use super::spreading::{Candidate, SPREAD_LEN_MIN, SpreadChunks};
use super::writer::{Flush, RangeWriter, WrittenPart};
use crate::data::DataLink;
use crate::transport::SyncFuture;
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{FileOffset, ShardId};
use quarry_common::limits::{
    CHUNK_LEN_MAX, FILE_LEN_MAX, INLINE_LEN_MAX, SMALL_CHUNK_LEN_MAX, STAGED_COMMIT_LEN_MAX,
    STAGED_LEN_MAX,
};
use quarry_common::token::Receipt;
use quarry_common::wire::meta::{NewExtent, Source};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// Limits on ranges that are complete but not yet durable. The byte limit bounds the data held for resending.
const ENDED_MAX: usize = 32;
const ENDED_LEN_MAX: u64 = 3 * CHUNK_LEN_MAX as u64;

/// The limit on durable spread chunks that wait for an earlier one.
const OVERTAKERS_MAX: usize = 96;

/// The longest write that is coalesced. Merging skips longer extents, so they keep chunks that an overwrite frees.
pub const COALESCED_WRITE_LEN_MAX: u64 = (256 << 10) - 1;

/// Coalesced writes of this total length or more become one chunk. Others become small chunks, which need no file each.
pub const LARGE_COALESCED_LEN_MIN: usize = 512 << 10;

/// Limit on a set of coalesced writes, which is sent only when it is complete.
const COALESCED_LEN_MAX: usize = 8 << 20;

/// Replaces [`ENDED_MAX`] after a large chunk of coalesced writes, because each holds a pipeline.
const LARGE_COALESCED_MAX: usize = 4;

/// Accepts writes at any offsets, and collects the extents in the order of the writes.
pub struct Assembler {
    link: Arc<DataLink>,
    shard: ShardId,
    current: Option<Current>,
    coalesced: Coalesced,
    spread_chunks: SpreadChunks,
    /// The longest range that is stored inline.
    inline_max: usize,
    /// The file offset at which the last range before a commit ended.
    committed_end: Option<u64>,
    ended: VecDeque<Ended>,
    ended_len: u64,
    done: Vec<Written>,
}

/// The range that currently accepts data.
struct Current {
    base: u64,
    began: Instant,
    len: u64,
    /// The bytes that earlier commits have taken.
    taken: u64,
    /// The first bytes of the range, while it is short enough to be stored inline.
    inline: Vec<u8>,
    writer: Option<RangeWriter>,
}

/// Bytes of a [`RangeWriter`] that are becoming durable.
struct Ended {
    /// The offsets of these bytes in the writer.
    written: Range<u64>,
    /// The ranges of the file that all the writer's bytes belong to, one after the other.
    places: Vec<Range<u64>>,
    flush: Flush,
}

/// Short writes that will share chunks.
///
/// They all lie in the same 64 MiB of the file, so merging that window frees those chunks.
#[derive(Default)]
struct Coalesced {
    pieces: Vec<(u64, Bytes)>,
    len: usize,
}

impl Coalesced {
    fn accepts(&self, offset: u64, len: usize) -> bool {
        let first = self.pieces.first();
        self.len + len <= COALESCED_LEN_MAX
            && first.is_none_or(|(first, _)| window_of(*first) == window_of(offset))
    }

    fn add(&mut self, offset: u64, bytes: Bytes) {
        self.len += bytes.len();
        self.pieces.push((offset, bytes));
    }

    /// Returns the ranges of the file that the pieces belong to, one after the other.
    fn places(&self) -> Vec<Range<u64>> {
        let mut places: Vec<Range<u64>> = Vec::new();
        for (offset, bytes) in &self.pieces {
            let end = offset + bytes.len() as u64;
            match places.last_mut() {
                Some(last) if last.end == *offset => last.end = end,
                _ => places.push(*offset..end),
            }
        }
        places
    }

    /// Divides the writes into one set per chunk.
    fn into_chunks(self) -> Vec<Coalesced> {
        if self.len >= LARGE_COALESCED_LEN_MIN {
            return vec![self];
        }
        let mut chunks: Vec<Coalesced> = Vec::new();
        for (offset, bytes) in self.pieces {
            let has_space = |last: &mut Coalesced| last.len + bytes.len() <= SMALL_CHUNK_LEN_MAX;
            let mut chunk = chunks.pop_if(has_space).unwrap_or_default();
            chunk.add(offset, bytes);
            chunks.push(chunk);
        }
        chunks
    }
}

pub(super) fn window_of(offset: u64) -> u64 {
    offset / u64::from(CHUNK_LEN_MAX)
}

/// Returns the file ranges in a chunk that holds the bytes `stored` of a writer, each with its offset in that chunk.
fn ranges_in_chunk(ranges: &[Range<u64>], stored: Range<u64>) -> Vec<(Range<u64>, u32)> {
    let mut found = Vec::new();
    let mut at = 0;
    for range in ranges {
        let next = at + (range.end - range.start);
        let from = stored.start.max(at);
        let to = stored.end.min(next);
        if from < to {
            let start = range.start + (from - at);
            found.push((start..start + (to - from), (from - stored.start) as u32));
        }
        at = next;
    }
    found
}

/// A range of the file that is durable or will be stored inline.
#[derive(Debug)]
pub enum Written {
    /// Data to store in the metadata, and its file offset.
    Inline(u64, Vec<u8>),
    /// A range of the file, and its offset in a chunk.
    Chunk(Range<u64>, u32, Arc<WrittenPart>),
}

impl Written {
    /// Returns the range's position in the file.
    pub fn range(&self) -> Range<u64> {
        match self {
            Written::Inline(at, bytes) => *at..*at + bytes.len() as u64,
            Written::Chunk(range, ..) => range.clone(),
        }
    }
}

/// Returns whether any range was written in a session that was lost, and so cannot be committed.
pub fn any_lost(written: &[Written]) -> bool {
    written.iter().any(|range| match range {
        Written::Inline(..) => false,
        Written::Chunk(.., part) => part.is_lost(),
    })
}

/// The payload of a commit. The caller must keep the [`Written`] ranges until the commit is answered.
#[derive(Debug, Default)]
pub struct Batch {
    /// The extents.
    pub extents: Vec<NewExtent>,
    /// The receipts of the chunks in `extents`.
    pub receipts: Vec<Receipt>,
}

impl Batch {
    /// The extents and receipts of some written ranges.
    pub fn of(written: &[Written]) -> Batch {
        let mut batch = Batch::default();
        for range in written {
            match range {
                Written::Inline(at, bytes) => {
                    for (number, piece) in bytes.chunks(STAGED_LEN_MAX).enumerate() {
                        batch.extents.push(NewExtent {
                            offset: FileOffset(at + (number * STAGED_LEN_MAX) as u64),
                            len: piece.len() as u64,
                            source: Source::Inline(piece.to_vec()),
                        });
                    }
                }
                Written::Chunk(range, chunk_offset, part) => {
                    if batch.receipts.last() != Some(&part.receipt) {
                        batch.receipts.push(part.receipt.clone());
                    }
                    let source = Source::Chunk {
                        receipt: batch.receipts.len() as u32 - 1,
                        chunk_offset: *chunk_offset,
                    };
                    batch.extents.push(NewExtent {
                        offset: FileOffset(range.start),
                        len: range.end - range.start,
                        source,
                    });
                }
            }
        }
        batch
    }
}

impl Assembler {
    /// Creates an empty assembler for a file in `shard`. Only that shard's inodes may refer to the chunks.
    pub fn new(link: Arc<DataLink>, shard: ShardId) -> Assembler {
        Assembler {
            link,
            shard,
            current: None,
            coalesced: Coalesced::default(),
            spread_chunks: SpreadChunks::default(),
            inline_max: INLINE_LEN_MAX,
            committed_end: None,
            ended: VecDeque::new(),
            ended_len: 0,
            done: Vec::new(),
        }
    }

    /// Makes ranges of up to [`STAGED_COMMIT_LEN_MAX`] inline.
    pub(super) fn stage_writes(&mut self) {
        self.inline_max = STAGED_COMMIT_LEN_MAX;
    }

    /// Moves everything that was written to a new assembler, from which a commit takes it.
    ///
    /// A long range stays open if the caller `expects_more`, or if it continues the previous commit. Keeping every
    /// range open would cost a file that is written once an extra sync.
    pub(super) fn split_off(&mut self, expects_more: bool) -> Assembler {
        let mut all = std::mem::replace(self, Assembler::new(self.link.clone(), self.shard));
        self.committed_end = all.committed_end;
        if let Some(current) = &mut all.current {
            let (from, end) = (current.base + current.taken, current.base + current.len);
            let is_sequential = self.committed_end.replace(end) == Some(from);
            let grows = (expects_more || is_sequential)
                && !all.spread_chunks.is_active()
                && end - from > SMALL_CHUNK_LEN_MAX as u64
                && window_of(from) == window_of(end);
            if let Some(writer) = current.writer.as_ref().filter(|_| grows) {
                let ended = current.take(writer.flush());
                all.push(ended);
            }
            self.current = all.current.take_if(|current| current.taken == current.len);
        }
        all
    }

    fn push(&mut self, ended: Ended) {
        self.ended_len += ended.written.end - ended.written.start;
        self.ended.push_back(ended);
    }

    /// Returns the number of durable ranges that have not been taken yet.
    pub fn done_count(&self) -> usize {
        self.done.len()
    }

    /// Writes at a file offset.
    ///
    /// # Errors
    /// `FileTooBig`, or the failure of an earlier range.
    #[inline(never)]
    pub fn write(&mut self, mut offset: u64, mut bytes: Bytes) -> SyncFuture<'_, Result<()>> {
        Box::pin(async move {
            if offset.saturating_add(bytes.len() as u64) > FILE_LEN_MAX {
                return Err(Error::new(
                    Code::FileTooBig,
                    "the file would exceed the maximum file size",
                ));
            }
            while !bytes.is_empty() {
                let continues = self
                    .current
                    .as_ref()
                    .is_some_and(|current| current.base + current.len == offset);
                if continues && offset.is_multiple_of(SPREAD_LEN_MIN) {
                    self.end_spread_chunk().await?;
                }
                if !continues || offset.is_multiple_of(CHUNK_LEN_MAX.into()) {
                    self.end_range().await?;
                }
                let space = SPREAD_LEN_MIN - offset % SPREAD_LEN_MIN;
                let piece = bytes.split_to(space.min(bytes.len() as u64) as usize);
                let current = self.current.get_or_insert_with(|| Current {
                    base: offset,
                    began: Instant::now(),
                    len: 0,
                    taken: 0,
                    inline: Vec::new(),
                    writer: None,
                });
                offset += piece.len() as u64;
                current
                    .write(&self.link, self.shard, self.inline_max, piece)
                    .await;
            }
            Ok(())
        })
    }

    /// Ends the current range if it should be a spread chunk, and returns whether it has.
    pub(crate) async fn end_spread_chunk(&mut self) -> Result<bool> {
        let is_spread = self.cut_spread_chunk().is_some();
        if is_spread {
            self.end_range().await?;
            self.spread_chunks.wait_for_capacity(&self.link).await;
        }
        Ok(is_spread)
    }

    /// Moves the ranges that have ended to a new assembler.
    pub(crate) fn split_ended(&mut self) -> Assembler {
        Assembler {
            ended: std::mem::take(&mut self.ended),
            ended_len: std::mem::take(&mut self.ended_len),
            done: self.take_done(),
            ..Assembler::new(self.link.clone(), self.shard)
        }
    }

    /// Makes the current range a spread chunk, if it should end here.
    fn cut_spread_chunk(&mut self) -> Option<()> {
        let current = self.current.as_ref()?;
        let writer = current.writer.as_ref()?;
        let (held, unsent) = writer.backlog();
        let range = Candidate {
            end: current.base + current.len,
            len: current.len - current.taken,
            held,
            unsent,
            age: current.began.elapsed(),
        };
        writer.set_spread_chunk(self.spread_chunks.cut(&self.link, &range)?);
        Some(())
    }

    /// Like [`Assembler::write`], but lets a short write share a chunk with others. Its extent is collected out of
    /// order, so it must not overlap another write that has not been taken yet.
    ///
    /// # Errors
    /// Same as [`Assembler::write`].
    pub async fn write_coalesced(&mut self, offset: u64, bytes: Bytes) -> Result<()> {
        let len = bytes.len() as u64;
        let end = offset.saturating_add(len);
        let current = self.current.as_ref();
        let can_coalesce = (1..=COALESCED_WRITE_LEN_MAX).contains(&len)
            && self.inline_max == INLINE_LEN_MAX
            && end <= FILE_LEN_MAX
            && window_of(offset) == window_of(end - 1)
            && current.is_none_or(|current| current.base + current.len != offset);
        if !can_coalesce {
            return self.write(offset, bytes).await;
        }
        if !self.coalesced.accepts(offset, bytes.len()) {
            self.send_coalesced().await?;
        }
        self.coalesced.add(offset, bytes);
        Ok(())
    }

    /// Sends the coalesced writes in the background.
    async fn send_coalesced(&mut self) -> Result<()> {
        for coalesced in std::mem::take(&mut self.coalesced).into_chunks() {
            let pieces = coalesced.pieces.iter().map(|(_, bytes)| bytes.clone());
            self.push(Ended {
                written: 0..coalesced.len as u64,
                places: coalesced.places(),
                flush: RangeWriter::write_all(self.link.clone(), self.shard, pieces),
            });
            let count = if coalesced.len >= LARGE_COALESCED_LEN_MIN {
                LARGE_COALESCED_MAX
            } else {
                ENDED_MAX
            };
            self.settle(count, ENDED_LEN_MAX).await?;
        }
        Ok(())
    }

    /// Seals the current range in the background.
    ///
    /// # Errors
    /// The failure of an earlier range.
    pub async fn end_range(&mut self) -> Result<()> {
        let Some(mut current) = self.current.take() else {
            return Ok(());
        };
        match current.writer.take() {
            Some(writer) => {
                // The rest after the last spread chunk must be able to leave a slow pipeline too.
                if self.spread_chunks.is_active()
                    && !writer.is_spread()
                    && (SPREAD_LEN_MIN / 4..=SPREAD_LEN_MIN).contains(&current.len)
                    && let Some(spread_chunk) =
                        self.spread_chunks.add(&self.link, writer.backlog().0)
                {
                    writer.set_spread_chunk(spread_chunk);
                }
                self.push(current.take(writer.end()));
            }
            None => {
                // Keep the order of writes: earlier ranges may overlap this one.
                self.settle(0, 0).await?;
                self.done
                    .push(Written::Inline(current.base, current.inline));
            }
        }
        // Spread chunks that have overtaken a slower one hold no data.
        let overtakers = if self.spread_chunks.is_active() { OVERTAKERS_MAX } else { 0 };
        let durable = self
            .ended
            .iter()
            .skip_while(|ended| ended.flush.is_ready())
            .filter(|ended| ended.flush.is_ready());
        let (count, len) = durable
            .take(overtakers)
            .fold((ENDED_MAX, ENDED_LEN_MAX), |(count, len), ended| {
                (count + 1, len + ended.written.end - ended.written.start)
            });
        self.settle(count, len).await
    }

    /// Waits for the oldest ranges until at most `count` ranges and `len` bytes are in flight.
    async fn settle(&mut self, count: usize, len: u64) -> Result<()> {
        while self.ended.len() > count || (self.ended_len > len && !self.ended.is_empty()) {
            let Some(Ended {
                written,
                places,
                flush,
            }) = self.ended.pop_front()
            else {
                break;
            };
            self.ended_len -= written.end - written.start;
            for part in flush.wait().await? {
                let stored = part.offset.max(written.start)..part.end().min(written.end);
                let skipped = (stored.start - part.offset) as u32;
                for (range, at) in ranges_in_chunk(&places, stored) {
                    self.done
                        .push(Written::Chunk(range, skipped + at, part.clone()));
                }
            }
        }
        Ok(())
    }

    /// Waits for the oldest sealed range, and returns whether there was one.
    ///
    /// # Errors
    /// The failure of that range.
    pub async fn settle_oldest(&mut self) -> Result<bool> {
        let count = self.ended.len();
        self.settle(count.saturating_sub(1), u64::MAX).await?;
        Ok(count > 0)
    }

    /// Whether spread chunks are in flight.
    pub(crate) fn is_striping(&self) -> bool {
        self.spread_chunks.is_active()
    }

    /// Sends the coalesced writes, and collects the oldest ranges as far as they are durable.
    pub(crate) async fn settle_ready(&mut self) -> Result<()> {
        self.send_coalesced().await?;
        let pending = self
            .ended
            .iter()
            .skip_while(|ended| ended.flush.is_ready())
            .count();
        self.settle(pending, u64::MAX).await
    }

    /// Takes the ranges that are already durable.
    pub fn take_done(&mut self) -> Vec<Written> {
        std::mem::take(&mut self.done)
    }

    /// Seals the current range, waits for all ranges, and takes them.
    ///
    /// # Errors
    /// The failure of any range. The other ranges are then lost too.
    #[inline(never)]
    pub fn take(&mut self) -> SyncFuture<'_, Result<Vec<Written>>> {
        Box::pin(async move {
            self.send_coalesced().await?;
            self.end_range().await?;
            self.settle(0, 0).await?;
            Ok(self.take_done())
        })
    }
}

impl Current {
    /// Takes the bytes that no commit has taken yet.
    fn take(&mut self, flush: Flush) -> Ended {
        let place = self.base..self.base + self.len;
        Ended {
            written: std::mem::replace(&mut self.taken, self.len)..self.len,
            places: vec![place],
            flush,
        }
    }

    async fn write(
        &mut self,
        link: &Arc<DataLink>,
        shard: ShardId,
        inline_max: usize,
        bytes: Bytes,
    ) {
        self.len += bytes.len() as u64;
        if self.len <= inline_max as u64 {
            self.inline.extend_from_slice(&bytes);
            return;
        }
        let writer = match &mut self.writer {
            Some(writer) => writer,
            None => {
                let writer = RangeWriter::start(link.clone(), shard);
                let first = Bytes::from(std::mem::take(&mut self.inline));
                if !first.is_empty() {
                    writer.push(&first).await;
                }
                self.writer.insert(writer)
            }
        };
        writer.push(&bytes).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_staged_range_becomes_several_extents() {
        let bytes: Vec<u8> = (0..STAGED_LEN_MAX + 300).map(|at| (at / 7) as u8).collect();
        let extent = |range: Range<usize>| NewExtent {
            offset: FileOffset(100 + range.start as u64),
            len: range.len() as u64,
            source: Source::Inline(bytes[range].to_vec()),
        };
        let expected = [0..STAGED_LEN_MAX, STAGED_LEN_MAX..bytes.len()].map(extent);
        let batch = Batch::of(&[Written::Inline(100, bytes.clone())]);
        assert_eq!(batch.extents, expected);
    }

    #[test]
    fn coalesced_writes_are_bounded_and_within_one_window() {
        let (mut coalesced, window) = (Coalesced::default(), u64::from(CHUNK_LEN_MAX));
        assert!(coalesced.accepts(5 * window, 10));
        coalesced.add(100, vec![1; 10].into());
        coalesced.add(110, vec![2; 10].into());
        coalesced.add(500, vec![3; 5].into());
        assert_eq!(coalesced.places(), [100..120, 500..505]);
        assert!(coalesced.accepts(window - 10, 10) && !coalesced.accepts(window, 10));
        assert!(coalesced.accepts(600, COALESCED_LEN_MAX - 25));
        assert!(!coalesced.accepts(600, COALESCED_LEN_MAX - 24));
    }

    #[test]
    fn only_enough_coalesced_data_becomes_a_large_chunk() {
        let chunks = |count: u64| {
            let mut coalesced = Coalesced::default();
            (0..count).for_each(|at| coalesced.add(at << 16, vec![0; 16 << 10].into()));
            coalesced.into_chunks().len()
        };
        assert_eq!([0, 4, 5, 31, 32].map(chunks), [0, 1, 2, 8, 1]);
    }

    #[test]
    fn coalesced_ranges_are_found_in_whichever_chunk_stored_them() {
        let ranges = [100..120, 500..505, 900..910];
        let whole = [(100..120, 0), (500..505, 20), (900..910, 25)];
        assert_eq!(ranges_in_chunk(&ranges, 0..35), whole);
        assert_eq!(
            ranges_in_chunk(&ranges, 0..22),
            [(100..120, 0), (500..502, 20)]
        );
        assert_eq!(
            ranges_in_chunk(&ranges, 22..35),
            [(502..505, 0), (900..910, 3)]
        );
    }
}
