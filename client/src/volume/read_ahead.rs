//! Read-ahead for a volume, whose sequential readers send independent requests, often out of order.
//!
//! Data is loaded in aligned units through the [`SharedFile`], so it includes unflushed writes. A change invalidates the
//! units that it overlaps, including those that are still loading, before it returns.

use crate::data::budget::MemoryPermit;
use crate::file::SharedFile;
use crate::file::extents::TTL;
use bytes::Bytes;
use quarry_common::task;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Instant;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// The unit of loading: long enough for streamed and short-circuit reads, which short requests do not get.
const UNIT_LEN: u64 = 1 << 20;

/// How far a stream reads ahead, as a [`SequentialReader`](crate::SequentialReader) does.
const AHEAD_LEN: u64 = 4 * UNIT_LEN;

/// A longer request keeps the link busy by itself.
const REQUEST_LEN_MAX: u64 = 2 * AHEAD_LEN;

/// The number of access sequences that are tracked per volume.
const STREAMS_MAX: usize = 16;

/// A request continues a sequence if it starts within this many of its own lengths of that sequence's end.
const REORDERING_MAX: u64 = 4;

/// Read-ahead starts after this many requests, if they have read at least one unit.
const REQUESTS_MIN: u64 = 3;

/// Requests that have followed each other.
#[derive(Debug, Default)]
struct Sequence {
    end: u64,
    len: u64,
    requests: u64,
}

impl Sequence {
    fn is_continued_by(&self, range: &Range<u64>) -> bool {
        range.start.abs_diff(self.end) <= REORDERING_MAX * (range.end - range.start)
    }

    /// Records a request, and returns the units that should be loaded for it and for its successors.
    fn advance(&mut self, range: &Range<u64>, size: u64) -> Option<Range<u64>> {
        // Only progress counts: a block that is read again and again is no sequence.
        if range.end > self.end {
            self.len += range.end - range.start;
            self.requests += 1;
            self.end = range.end;
        }
        if self.requests < REQUESTS_MIN || self.len < UNIT_LEN {
            return None;
        }
        let ahead = match range.end == self.end {
            true => self.len.min(AHEAD_LEN),
            // The successors of a late request have arrived already.
            false => 0,
        };
        Some(units_of(&(range.start..size.min(range.end + ahead))))
    }
}

/// A sequence, and the units that were loaded for it, by number.
struct Stream {
    sequence: Sequence,
    used_at: Instant,
    units: BTreeMap<u64, Arc<Unit>>,
    permit: Option<MemoryPermit>,
}

/// One unit of a volume. Dropping it cancels its loading.
struct Unit {
    offset: u64,
    started_at: Instant,
    data: watch::Receiver<Option<Bytes>>,
    _loading: AbortOnDropHandle<()>,
}

impl Unit {
    fn load(file: Arc<SharedFile>, offset: u64, len: usize) -> Arc<Unit> {
        let (sender, data) = watch::channel(None);
        let loading = task::spawn(async move {
            // After a failure, each request reads its own range and gets its own error.
            let bytes: Bytes = match file.read_at(offset, len).await.as_deref() {
                Ok([one]) => one.clone(),
                Ok(pieces) => pieces.concat().into(),
                Err(_) => return,
            };
            if bytes.len() == len {
                sender.send_replace(Some(bytes));
            }
        });
        Arc::new(Unit {
            offset,
            started_at: Instant::now(),
            data,
            _loading: AbortOnDropHandle::new(loading),
        })
    }

    /// Waits for the unit's part of `range`, which it overlaps. Returns `None` if loading failed.
    async fn part_of(&self, range: &Range<u64>) -> Option<Bytes> {
        let mut data = self.data.clone();
        let bytes = data.wait_for(Option::is_some).await.ok()?.clone()?;
        let from = range.start.saturating_sub(self.offset) as usize;
        let to = (range.end - self.offset).min(bytes.len() as u64) as usize;
        Some(bytes.slice(from..to))
    }
}

/// The sequential readers of one volume.
pub(super) struct ReadAhead {
    file: Arc<SharedFile>,
    size: u64,
    /// The most recently used comes first.
    streams: Mutex<VecDeque<Stream>>,
}

impl ReadAhead {
    /// Creates the read-ahead for a volume of `size` bytes, and starts the task that frees idle streams.
    pub(super) fn new(file: Arc<SharedFile>, size: u64) -> Arc<ReadAhead> {
        let read_ahead = Arc::new(ReadAhead {
            file,
            size,
            streams: Mutex::default(),
        });
        task::spawn(evict_idle(Arc::downgrade(&read_ahead)));
        read_ahead
    }

    fn streams(&self) -> MutexGuard<'_, VecDeque<Stream>> {
        self.streams.lock().expect("no holder of this lock panics")
    }

    /// Returns the data of a range within the volume, or `None` if the caller must read it itself.
    pub(super) async fn read(&self, range: Range<u64>) -> Option<Vec<Bytes>> {
        if range.is_empty() || range.end - range.start > REQUEST_LEN_MAX {
            return None;
        }
        let units = self.units_for(&range)?;
        let mut pieces = Vec::with_capacity(units.len());
        for unit in units {
            pieces.push(unit.part_of(&range).await?);
        }
        Some(pieces)
    }

    /// Records a request. If it is sequential, starts loading, and returns the units that it overlaps.
    fn units_for(&self, range: &Range<u64>) -> Option<Vec<Arc<Unit>>> {
        let mut streams = self.streams();
        let continued = |stream: &Stream| stream.sequence.is_continued_by(range);
        let known = streams.iter().position(continued);
        let stream = known.and_then(|at| streams.remove(at));
        streams.push_front(stream.unwrap_or_else(|| Stream {
            sequence: Sequence::default(),
            used_at: Instant::now(),
            units: BTreeMap::new(),
            permit: None,
        }));
        streams.truncate(STREAMS_MAX);
        let stream = streams.front_mut()?;
        stream.used_at = Instant::now();
        let wanted = stream.sequence.advance(range, self.size)?;
        if stream.permit.is_none() {
            let budget = &self.file.context().shared.budget;
            stream.permit = Some(budget.try_read_ahead(AHEAD_LEN)?);
        }
        // Keep some units for late requests. Units expire like extents, since another client may write the file.
        let is_useful = |number: &u64, unit: &mut Arc<Unit>| {
            number + AHEAD_LEN / UNIT_LEN >= wanted.start && unit.started_at.elapsed() < TTL
        };
        stream.units.retain(is_useful);
        for number in wanted {
            let offset = number * UNIT_LEN;
            let len = (self.size - offset).min(UNIT_LEN) as usize;
            let load = || Unit::load(self.file.clone(), offset, len);
            stream.units.entry(number).or_insert_with(load);
        }
        let needed = stream.units.range(units_of(range));
        Some(needed.map(|(_, unit)| unit.clone()).collect())
    }

    /// Ends the streams that have loaded any part of a range. Call this after the range has changed.
    pub(super) fn invalidate(&self, range: &Range<u64>) {
        // Reloading only the unit would cost a whole unit per write to a program that updates what it reads.
        let is_valid = |stream: &Stream| stream.units.range(units_of(range)).next().is_none();
        self.streams().retain(is_valid);
    }
}

/// Returns the numbers of the units that a range overlaps.
fn units_of(range: &Range<u64>) -> Range<u64> {
    range.start / UNIT_LEN..range.end.div_ceil(UNIT_LEN)
}

/// Frees the memory of readers that have stopped, until the volume is dropped.
async fn evict_idle(read_ahead: Weak<ReadAhead>) {
    loop {
        tokio::time::sleep(TTL).await;
        let Some(read_ahead) = read_ahead.upgrade() else {
            return;
        };
        let is_active = |stream: &Stream| stream.used_at.elapsed() < TTL;
        read_ahead.streams().retain(is_active);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 100 * UNIT_LEN + 512;

    /// Makes requests of `len` bytes at these multiples of `len`, and returns the units wanted after the last.
    fn wanted(len: u64, requests: impl IntoIterator<Item = u64>) -> Option<Range<u64>> {
        let (mut sequence, mut wanted) = (Sequence::default(), None);
        for number in requests {
            let range = number * len..(number + 1) * len;
            if !sequence.is_continued_by(&range) {
                sequence = Sequence::default();
            }
            wanted = sequence.advance(&range, SIZE);
        }
        wanted
    }

    #[test]
    fn sequential_requests_are_read_ahead_up_to_the_end() {
        assert_eq!(wanted(4_096, 0..255), None);
        assert_eq!(wanted(4_096, 0..256), Some(0..2));
        assert_eq!(wanted(UNIT_LEN, 10..20), Some(19..24));
        assert_eq!(wanted(UNIT_LEN, 90..100), Some(99..101));
    }

    #[test]
    fn a_late_request_stays_in_its_sequence() {
        assert_eq!(wanted(UNIT_LEN, [0, 2, 1, 3, 5, 4]), Some(4..5));
        assert_eq!(wanted(UNIT_LEN, [0, 2, 1, 3, 5, 4, 6]), Some(6..11));
    }

    #[test]
    fn random_and_repeated_requests_are_not_read_ahead() {
        assert_eq!(wanted(UNIT_LEN, [50, 7, 90, 23, 61, 35]), None);
        assert_eq!(wanted(UNIT_LEN, [7; 20]), None);
    }
}
