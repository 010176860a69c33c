//! Read-ahead for open files and volumes, whose sequential readers send independent requests.
//!
//! It keeps ranges of chunks, which never change. Each request looks up the current extents and takes only the ranges
//! that those name, so it is exactly as fresh as a direct read, and no write has to invalidate anything.

use super::extents::Segment;
use super::gather::{Gather, SEGMENTS_MAX};
use super::read_window::{ReadWindow, WINDOW_LEN};
use super::reader::Reader;
use super::sequence::Sequence;
use super::sequential::{LONG_LEN_MIN, UNIT_LEN};
use crate::data::budget::MemoryPermit;
use crate::data::chunk_range::ChunkRange;
use crate::data::paths::read_queue::Ticket;
use bytes::Bytes;
use quarry_common::error::Result;
use quarry_common::sync::lock;
use quarry_common::task;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// A longer request has a window of its own.
const REQUEST_LEN_MAX: u64 = 2 * WINDOW_LEN;

/// The number of sequences that are tracked per file.
const STREAMS_MAX: usize = 16;

/// A stream that is not read for this long loses its memory.
const IDLE_AFTER: Duration = Duration::from_secs(2);

/// The timeout of a unit of several chunks. It bounds the time for which an unavailable one delays the others.
const GATHER_TIMEOUT: Duration = Duration::from_secs(3);

type Loaded = Vec<(ChunkRange, Bytes)>;

/// The chunk data of one read-ahead unit, an aligned part of the file. Dropping it cancels its loading.
struct PrefetchBuffer {
    /// The file offset at which the buffer starts. The first buffer of a stream starts within its unit.
    offset: u64,
    data: watch::Receiver<Option<Loaded>>,
    _loading: AbortOnDropHandle<()>,
}

impl PrefetchBuffer {
    fn start(reader: Arc<Reader>, offset: u64) -> Arc<PrefetchBuffer> {
        let (sender, data) = watch::channel(None);
        let ticket = Ticket::next();
        // After a failure, each request reads its own range and gets its own error.
        let loading =
            task::spawn(
                async move { drop(sender.send_replace(load(&reader, offset, ticket).await)) },
            );
        Arc::new(PrefetchBuffer {
            offset,
            data,
            _loading: AbortOnDropHandle::new(loading),
        })
    }

    /// Waits until the buffer is loaded, and returns the data of `wanted` if it has that.
    async fn find(&self, wanted: &ChunkRange) -> Option<Bytes> {
        let mut data = self.data.clone();
        let loaded = data.wait_for(Option::is_some).await.ok()?;
        loaded.iter().flatten().find_map(|(range, bytes)| {
            let from = wanted.offset.checked_sub(range.offset)? as usize;
            let to = from + wanted.len as usize;
            ((range.pool, range.chunk) == (wanted.pool, wanted.chunk) && to <= bytes.len())
                .then(|| bytes.slice(from..to))
        })
    }
}

async fn load(reader: &Reader, mut offset: u64, ticket: Ticket) -> Option<Loaded> {
    let end = (offset / UNIT_LEN + 1) * UNIT_LEN;
    let mut ranges = Vec::new();
    while offset < end && ranges.len() < SEGMENTS_MAX {
        let window = reader.window(offset, end - offset).await.ok()?;
        let Some(segment) = window.at(offset, end - offset) else {
            break;
        };
        let len = segment.span();
        if let Segment::Chunk(mut range) = segment {
            range.ticket = (len > UNIT_LEN / 2 && window.size >= LONG_LEN_MIN).then_some(ticket);
            ranges.push((offset, range));
        }
        offset += len;
    }
    let gather = Gather::new(
        ranges
            .iter()
            .map(|(at, range)| (*at, Segment::Chunk(range.clone())))
            .collect(),
    );
    let (found, _) = match gather.fetches() {
        1 => gather.fetch(reader).await,
        _ => timeout(GATHER_TIMEOUT, gather.fetch(reader)).await.ok()?,
    };
    Some(
        ranges
            .into_iter()
            .map(|(_, range)| range)
            .zip(found)
            .collect(),
    )
}

/// A sequence, and the buffers that were loaded for it, by the number of their read-ahead unit.
struct Stream {
    sequence: Sequence,
    used_at: Instant,
    buffers: BTreeMap<u64, Arc<PrefetchBuffer>>,
    loader: Option<Box<Loader>>,
}

/// The state of a stream that has started to read ahead.
struct Loader {
    reader: Arc<Reader>,
    window: ReadWindow,
    _permit: MemoryPermit,
}

#[derive(Default)]
struct State {
    /// The most recently used comes first.
    streams: VecDeque<Stream>,
    has_evictor: bool,
}

/// The sequential readers of one file.
#[derive(Default)]
pub(super) struct ReadAhead(Arc<Mutex<State>>);

impl ReadAhead {
    /// Like [`Reader::read_at`].
    pub async fn read(&self, reader: &Arc<Reader>, offset: u64, len: usize) -> Result<Bytes> {
        let range = offset..offset.saturating_add(len as u64);
        if (1..=REQUEST_LEN_MAX).contains(&(range.end - range.start))
            && let Some(buffers) = self.advance(reader, &range)
        {
            let asked_at = Instant::now();
            let found = Box::pin(assemble(reader, &buffers, range.clone())).await?;
            self.handle_read(&buffers[0], &range, found.is_some(), asked_at);
            if let Some(bytes) = found {
                return Ok(bytes);
            }
        }
        reader.read_at(offset, len).await
    }

    /// Records a request, starts the buffers that are due, and returns those of the request if all of them exist.
    fn advance(&self, reader: &Reader, range: &Range<u64>) -> Option<Vec<Arc<PrefetchBuffer>>> {
        let (
            State {
                streams,
                has_evictor,
            },
            now,
            needed,
        ) = (&mut *lock(&self.0), Instant::now(), units_of(range));
        let first_needed = |number: u64| range.start.max(number * UNIT_LEN);
        let known = streams
            .iter()
            .position(|stream| stream.buffers.contains_key(&needed.start));
        let known = known.or_else(|| {
            streams
                .iter()
                .position(|stream| stream.sequence.is_continued_by(range))
        });
        let new = || Stream {
            sequence: Sequence::at(range.start),
            used_at: now,
            buffers: BTreeMap::new(),
            loader: None,
        };
        let stream = known.and_then(|at| streams.remove(at)).unwrap_or_else(new);
        if streams.len() == STREAMS_MAX {
            // Random reads must not push out a sequential reader.
            streams.remove(
                streams
                    .iter()
                    .rposition(|stream| stream.loader.is_none())
                    .unwrap_or(STREAMS_MAX - 1),
            );
        }
        streams.push_front(stream);
        let stream = &mut streams[0];
        stream.used_at = now;
        if let Some(earned) = stream.sequence.advance(range)
            && let Some(known_end) = reader.extents_end(range.start)
        {
            if stream.loader.is_none() {
                let permit = reader.context.shared.budget.try_read_ahead(WINDOW_LEN)?;
                stream.loader = Some(Box::new(Loader {
                    reader: Arc::new(reader.for_background()),
                    window: ReadWindow::new(now),
                    _permit: permit,
                }));
            }
            if !std::mem::replace(has_evictor, true) {
                task::spawn(evict_idle(Arc::downgrade(&self.0)));
            }
            let loader = stream.loader.as_ref()?;
            let end = known_end.min(range.end.saturating_add(earned.min(loader.window.limit())));
            let next = stream
                .buffers
                .last_key_value()
                .map_or(0, |(last, _)| last + 1);
            for number in next.max(needed.start)..end.div_ceil(UNIT_LEN) {
                let buffer = PrefetchBuffer::start(loader.reader.clone(), first_needed(number));
                stream.buffers.insert(number, buffer);
            }
            // Some buffers stay for late requests.
            let kept = range
                .start
                .saturating_sub((4 * (range.end - range.start)).min(WINDOW_LEN))
                / UNIT_LEN;
            while let Some(passed) = stream
                .buffers
                .first_entry()
                .filter(|first| *first.key() < kept)
            {
                passed.remove();
            }
        }
        needed
            .map(|number| {
                let buffer = stream.buffers.get(&number)?;
                (buffer.offset <= first_needed(number)).then(|| buffer.clone())
            })
            .collect()
    }

    /// Adjusts the window of the stream that has `buffer`. After a miss, it must prove itself again.
    fn handle_read(
        &self,
        buffer: &Arc<PrefetchBuffer>,
        range: &Range<u64>,
        is_hit: bool,
        asked_at: Instant,
    ) {
        let now = Instant::now();
        lock(&self.0).streams.retain_mut(|stream| {
            let is_own = stream
                .buffers
                .get(&(range.start / UNIT_LEN))
                .is_some_and(|own| Arc::ptr_eq(own, buffer));
            if let Some(Loader { reader, window, .. }) =
                stream.loader.as_deref_mut().filter(|_| is_own)
            {
                window.handle_consumed(
                    range.end - range.start,
                    now - asked_at,
                    now,
                    &reader.context.shared.budget,
                );
                stream.used_at = now;
            }
            is_hit || !is_own
        });
    }
}

/// Reads a range from its buffers. `None` if they lack any of its current data.
async fn assemble(
    reader: &Reader,
    buffers: &[Arc<PrefetchBuffer>],
    range: Range<u64>,
) -> Result<Option<Bytes>> {
    let mut at = range.start;
    let mut pieces = Vec::new();
    while at < range.end
        && let Some((segment, _)) = reader
            .locate(at, (range.end - at).min(UNIT_LEN - at % UNIT_LEN))
            .await?
    {
        let buffer = &buffers[(at / UNIT_LEN - range.start / UNIT_LEN) as usize];
        at += segment.span();
        pieces.push(match segment {
            Segment::Hole(len) => vec![0; len as usize].into(),
            Segment::Inline(bytes) => bytes,
            Segment::Chunk(wanted) => match buffer.find(&wanted).await {
                Some(bytes) => bytes,
                None => return Ok(None),
            },
        });
    }
    Ok(Some(match &pieces[..] {
        [one] => one.clone(),
        pieces => pieces.concat().into(),
    }))
}

/// Returns the numbers of the units that a range overlaps.
fn units_of(range: &Range<u64>) -> Range<u64> {
    range.start / UNIT_LEN..range.end.div_ceil(UNIT_LEN)
}

/// Frees the memory of readers that have stopped, until there are none.
async fn evict_idle(state: Weak<Mutex<State>>) {
    loop {
        tokio::time::sleep(IDLE_AFTER).await;
        let Some(state) = state.upgrade() else {
            return;
        };
        let mut state = lock(&state);
        let is_awaited = |buffer: &Arc<PrefetchBuffer>| Arc::strong_count(buffer) > 1;
        state.streams.retain(|stream| {
            stream.used_at.elapsed() < IDLE_AFTER || stream.buffers.values().any(is_awaited)
        });
        state.has_evictor = !state.streams.is_empty();
        if !state.has_evictor {
            return;
        }
    }
}
