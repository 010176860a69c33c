//! The extents of a file, fetched from the leader one window at a time.

use crate::context::RequestContext;
use crate::data::chunk_range::ChunkRange;
use crate::meta::cache::CacheGeneration;
use crate::meta::unexpected;
use bytes::Bytes;
use quarry_common::error::Result;
use quarry_common::ids::{FileOffset, InodeId, Version};
use quarry_common::limits::{DELETE_GRACE, INLINE_LEN_MAX};
use quarry_common::wire::meta::{Extent, ExtentPage, ExtentSource, Read, ReadReply};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How far ahead of a read extents are fetched at most: sixteen chunks.
pub const AHEAD: u64 = 1 << 30;

/// How long a window is used without an invalidation stream, since other clients may write to the file.
pub const TTL: Duration = Duration::from_secs(2);

/// How long a window is used with an invalidation stream. It must still expire, because extent merging replaces chunks
/// and the old ones are deleted after a grace period.
const TTL_WITH_INVALIDATIONS: Duration = Duration::from_secs(60);

const _: () = assert!(TTL_WITH_INVALIDATIONS.as_secs() * 2 < DELETE_GRACE.as_secs());

/// A contiguous part of a file with a single source.
#[derive(Clone, Debug)]
pub enum Segment {
    /// Zeros that take no space.
    Hole(u64),
    /// Data stored in the metadata.
    Inline(Bytes),
    /// Bytes of a chunk.
    Chunk(ChunkRange),
}

impl Segment {
    /// Returns the segment's length in the file.
    pub fn span(&self) -> u64 {
        match self {
            Segment::Hole(len) => *len,
            Segment::Inline(bytes) => bytes.len() as u64,
            Segment::Chunk(range) => u64::from(range.len),
        }
    }
}

/// A window of a file's extents.
#[derive(Clone, Debug)]
pub struct Window {
    from: u64,
    to: u64,
    /// The length of the file.
    pub size: u64,
    /// The version of its contents.
    pub data_version: Version,
    extents: Vec<Extent>,
    weight: usize,
    fetched_at: Instant,
    generation: Option<CacheGeneration>,
}

impl Window {
    /// Fetches the extents of `len` bytes at `offset`, or of [`AHEAD`] bytes if that is less.
    ///
    /// # Errors
    /// Same as any read request.
    pub async fn fetch(
        context: &RequestContext,
        inode: InodeId,
        offset: u64,
        len: u64,
    ) -> Result<Window> {
        let to = offset.saturating_add(len.min(AHEAD));
        let near = Window::fetch_to(context, inode, offset, to).await?;
        // One more request finds the end of a hole of any length.
        if len >= AHEAD && near.extents.is_empty() && near.to < near.size {
            Window::fetch_to(context, inode, offset, near.size).await
        } else {
            Ok(near)
        }
    }

    /// Like [`Window::fetch`], up to `to` or as far as fits in one reply.
    pub async fn fetch_to(
        context: &RequestContext,
        inode: InodeId,
        offset: u64,
        to: u64,
    ) -> Result<Window> {
        let read = Read::Extents {
            view: context.view(),
            inode,
            offset: FileOffset(offset),
            len: to.saturating_sub(offset),
        };
        let generation = Window::generation(context, inode);
        match context.read(read).await? {
            ReadReply::Extents(page) => Ok(Window {
                generation,
                ..Window::of(page, offset, to)
            }),
            _ => Err(unexpected("extents")),
        }
    }

    /// Returns the cache generation for a window of a file in the shard of `inode`. Take it before sending the request.
    pub(crate) fn generation(context: &RequestContext, inode: InodeId) -> Option<CacheGeneration> {
        match context.snapshot_view {
            None => context.shared.shards.cache_of(inode).generation(),
            Some(_) => None,
        }
    }

    /// Returns a window for all extents of a file, which have just arrived with its attributes.
    pub(crate) fn whole(page: ExtentPage, generation: Option<CacheGeneration>) -> Window {
        Window {
            generation,
            ..Window::of(page, 0, u64::MAX)
        }
    }

    /// Returns the window for the reply to a request for the range from `offset` to `to`.
    pub(super) fn of(page: ExtentPage, offset: u64, mut to: u64) -> Window {
        if page.more {
            let last = page.extents.last();
            to = last.map_or(offset, |last| last.offset.0.saturating_add(last.len));
        }
        let weights = page.extents.iter().map(|extent| match &extent.source {
            ExtentSource::Inline(bytes) => bytes.len().div_ceil(INLINE_LEN_MAX).max(1),
            ExtentSource::Chunk { .. } => 1,
        });
        Window {
            weight: weights.sum::<usize>().max(1),
            from: offset,
            to,
            size: page.size,
            data_version: page.data_version,
            extents: page.extents,
            fetched_at: Instant::now(),
            generation: None,
        }
    }

    /// Returns the offsets that the window describes, which may extend beyond the end of the file.
    pub fn range(&self) -> Range<u64> {
        self.from..self.to
    }

    /// Returns whether the window is still valid and contains `offset`.
    pub fn covers(&self, context: &RequestContext, inode: InodeId, offset: u64) -> bool {
        let cache = context.shared.shards.cache_of(inode);
        let ttl = || match cache.is_unchanged(self.generation, inode) {
            Some(true) => TTL_WITH_INVALIDATIONS,
            Some(false) => Duration::ZERO,
            None => TTL,
        };
        self.range().contains(&offset) && self.fetched_at.elapsed() < ttl()
    }

    /// Returns whether the invalidation stream guarantees that the file has not changed since the window was fetched.
    pub fn is_unchanged(&self, context: &RequestContext, inode: InodeId) -> bool {
        let cache = context.shared.shards.cache_of(inode);
        cache.is_unchanged(self.generation, inode) == Some(true)
    }

    /// Returns the segment at `offset`, at most `len` bytes long, or `None` at the end of the file or window.
    pub fn at(&self, offset: u64, len: u64) -> Option<Segment> {
        let end = offset.saturating_add(len).min(self.size).min(self.to);
        if offset >= end {
            return None;
        }
        let after = self
            .extents
            .partition_point(|extent| extent.offset.0 <= offset);
        let here = after
            .checked_sub(1)
            .and_then(|at| self.extents.get(at))
            .filter(|extent| offset - extent.offset.0 < extent.len);
        let Some(extent) = here else {
            let next = self.extents.get(after);
            let hole_end = next.map_or(end, |next| next.offset.0.min(end));
            return Some(Segment::Hole(hole_end - offset));
        };
        let inside = offset - extent.offset.0;
        // A chunk that grew over several commits has an extent for each, and is read as one.
        let pairs = self.extents[after - 1..].windows(2);
        let joined =
            pairs.take_while(|pair| pair[1].offset.0 < end && continues(&pair[0], &pair[1]));
        let last = joined.last().map_or(extent, |pair| &pair[1]);
        let len = last.offset.0.saturating_add(last.len).min(end) - offset;
        Some(match &extent.source {
            ExtentSource::Inline(bytes) => {
                let all = Bytes::copy_from_slice(bytes);
                let end = (inside + len).min(all.len() as u64);
                if inside >= end {
                    // The inline data is shorter than its extent: the rest reads as zeros.
                    return Some(Segment::Hole(len));
                }
                Segment::Inline(all.slice(inside as usize..end as usize))
            }
            ExtentSource::Chunk {
                pool,
                chunk,
                offset: chunk_offset,
                chunk_len,
                chunk_crc,
                capability,
            } => {
                // These lengths come from the network, so bound them before casting.
                let most = u64::from(u32::MAX - chunk_offset.0);
                let inside = inside.min(most);
                Segment::Chunk(ChunkRange {
                    pool: *pool,
                    chunk: *chunk,
                    offset: chunk_offset.0 + inside as u32,
                    len: len.min(most - inside).max(1) as u32,
                    chunk_len: *chunk_len,
                    chunk_crc: *chunk_crc,
                    capability: Arc::new(capability.clone()),
                    is_batched: false,
                    ticket: None,
                })
            }
        })
    }

    /// All extents of the window.
    pub fn extents(&self) -> &[Extent] {
        &self.extents
    }

    /// Returns the cost of fetching and keeping the window, in extents. A staged extent counts as several.
    pub fn weight(&self) -> usize {
        self.weight
    }

    /// Where the window ends.
    pub fn end(&self) -> u64 {
        self.to.min(self.size)
    }
}

/// Returns whether `next` follows `extent` both in the file and in the same chunk.
fn continues(extent: &Extent, next: &Extent) -> bool {
    let place = |extent: &Extent, at: u64| match extent.source {
        ExtentSource::Chunk {
            pool,
            chunk,
            offset,
            chunk_len,
            ..
        } => {
            let offsets = (
                extent.offset.0.checked_add(at)?,
                at.checked_add(offset.0.into())?,
            );
            Some((pool, chunk, chunk_len, offsets))
        }
        ExtentSource::Inline(_) => None,
    };
    place(extent, extent.len).is_some_and(|end| Some(end) == place(next, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window() -> Window {
        let inline = |offset, bytes: &[u8]| Extent {
            offset: FileOffset(offset),
            len: bytes.len() as u64,
            source: ExtentSource::Inline(bytes.to_vec()),
        };
        let page = ExtentPage {
            size: 100,
            data_version: Version(1),
            extents: vec![inline(10, b"abcde"), inline(20, b"xyz")],
            more: false,
        };
        Window::of(page, 0, AHEAD)
    }

    #[test]
    fn holes_lie_between_extents_and_before_the_end() {
        let window = window();
        let hole = |offset, len| match window.at(offset, len) {
            Some(Segment::Hole(len)) => len,
            other => panic!("{other:?}"),
        };
        assert_eq!(hole(0, 1000), 10);
        assert_eq!(hole(15, 2), 2);
        assert_eq!(hole(15, 1000), 5);
        assert_eq!(hole(23, 1000), 77);
        assert!(window.at(100, 1).is_none());
    }

    #[test]
    fn a_read_that_starts_within_an_extent_gets_its_rest() {
        let window = window();
        match window.at(12, 1000) {
            Some(Segment::Inline(bytes)) => assert_eq!(&bytes[..], b"cde"),
            other => panic!("{other:?}"),
        }
        match window.at(20, 1) {
            Some(Segment::Inline(bytes)) => assert_eq!(&bytes[..], b"x"),
            other => panic!("{other:?}"),
        }
    }
}
