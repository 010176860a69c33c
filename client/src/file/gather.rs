//! Reads many short segments of a file together.
//!
//! Records that one client wrote between those of others are neighbours in their chunk, so one fetch serves them all.

use super::extents::{Segment, Window};
use super::reader::Reader;
use crate::data::chunk_range::ChunkRange;
use bytes::Bytes;
use futures::future::join_all;
use quarry_common::error::{Error, Result};
use quarry_common::limits::{BLOCK_LEN, FRAME_LEN_MAX};
use quarry_common::task::BoxFuture;

/// Limit on the segments that are read together.
pub(super) const SEGMENTS_MAX: usize = 256;

/// Limit on the chunks of consecutive segments, so that two sets fit in a sequential reader's window.
const CHUNKS_MAX: usize = 32;

/// Ranges of a chunk at most this far apart are fetched as one: the gap costs less than another request.
const GAP_LEN_MAX: u32 = 8 << 10;

/// The first segment that could not be read.
pub(super) struct Failure {
    /// The segment's offset in the file.
    pub offset: u64,
    pub range: ChunkRange,
    pub error: Error,
}

/// One fetch.
struct Span {
    range: ChunkRange,
    /// The index of the first segment that it serves.
    first: usize,
}

/// Segments with their file offsets, and the fetches that serve them.
pub(super) struct Gather {
    segments: Vec<(u64, Segment)>,
    spans: Vec<Span>,
    /// For each segment in a chunk, the index of its span.
    span_of: Vec<usize>,
}

impl Gather {
    /// Plans the fetches. Holes are read as zeros, so they must be short.
    pub fn new(segments: Vec<(u64, Segment)>) -> Gather {
        let mut ranges = Vec::with_capacity(segments.len());
        for (index, (_, segment)) in segments.iter().enumerate() {
            if let Segment::Chunk(range) = segment {
                ranges.push((index, range));
            }
        }
        let chunk = |range: &ChunkRange| (range.pool, range.chunk, range.chunk_len);
        ranges.sort_unstable_by_key(|(_, range)| (chunk(range), range.offset));
        let mut spans = Vec::<Span>::new();
        let mut span_of = vec![0; segments.len()];
        for (index, range) in ranges {
            let end = range.offset.saturating_add(range.len);
            match spans.last_mut() {
                Some(last)
                    if chunk(&last.range) == chunk(range)
                        && range.offset - last.range.offset <= last.range.len + GAP_LEN_MAX
                        && (end - last.range.offset) as usize <= FRAME_LEN_MAX =>
                {
                    last.range.len = last.range.len.max(end - last.range.offset);
                    last.first = last.first.min(index);
                }
                _ => spans.push(Span {
                    range: ChunkRange {
                        is_batched: true,
                        ..range.clone()
                    },
                    first: index,
                }),
            }
            span_of[index] = spans.len() - 1;
        }
        Gather {
            segments,
            spans,
            span_of,
        }
    }

    /// Takes the segments at the start of `len` bytes at `offset`, up to a hole and as far as they fit whole in
    /// `len_max` bytes. Returns `None` if there are fewer than two.
    pub fn consecutive(window: &Window, offset: u64, len: u64, len_max: u64) -> Option<Gather> {
        let mut segments = Vec::new();
        let mut chunks = Vec::new();
        let mut taken = 0;
        while segments.len() < SEGMENTS_MAX
            && chunks.len() < CHUNKS_MAX
            && let Some(segment) = window.at(offset + taken, len - taken)
            && taken + segment.span() <= len_max
        {
            match &segment {
                Segment::Hole(_) => break,
                Segment::Chunk(range) if !chunks.contains(&range.chunk) => chunks.push(range.chunk),
                Segment::Chunk(_) | Segment::Inline(_) => {}
            }
            let at = offset + taken;
            taken += segment.span();
            segments.push((at, segment));
        }
        (segments.len() > 1).then(|| Gather::new(segments))
    }

    /// Returns the total length of the segments.
    pub fn data_len(&self) -> u64 {
        self.segments
            .iter()
            .map(|(_, segment)| segment.span())
            .sum()
    }

    /// Returns the number of fetches.
    pub fn fetches(&self) -> u64 {
        self.spans.len() as u64
    }

    /// Returns the data of each segment, up to the first that fails.
    #[inline(never)]
    pub fn fetch(self, reader: &Reader) -> BoxFuture<'_, (Vec<Bytes>, Option<Failure>)> {
        Box::pin(async move {
            let mut fetches = Vec::with_capacity(self.spans.len());
            for span in &self.spans {
                let offset = self.segments[span.first].0;
                fetches.push(Box::pin(fetch_span(reader, offset, &span.range)));
            }
            let fetched = join_all(fetches).await;
            let mut found = Vec::with_capacity(self.segments.len());
            for ((offset, segment), span) in self.segments.into_iter().zip(self.span_of) {
                let bytes = match segment {
                    Segment::Hole(len) => vec![0; len as usize].into(),
                    Segment::Inline(bytes) => bytes,
                    Segment::Chunk(range) => match &fetched[span] {
                        Ok(bytes) => {
                            let from = (range.offset - self.spans[span].range.offset) as usize;
                            bytes.slice(from..from + range.len as usize)
                        }
                        Err(error) => {
                            let error = error.clone();
                            return (
                                found,
                                Some(Failure {
                                    offset,
                                    range,
                                    error,
                                }),
                            );
                        }
                    },
                };
                found.push(bytes);
            }
            (found, None)
        })
    }
}

async fn fetch_span(reader: &Reader, offset: u64, range: &ChunkRange) -> Result<Bytes> {
    Ok(match &reader.fetch(offset, range).await?[..] {
        // A short piece is copied, so that it does not pin the blocks around it.
        [one] if one.len() >= BLOCK_LEN / 2 => one.clone(),
        pieces => pieces.concat().into(),
    })
}
