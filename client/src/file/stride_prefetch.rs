//! Prefetches the records that [`Strides`] predicts.
//!
//! A prefetched record is used only if the reader's current extents have the same data version, so it is exactly as
//! fresh as a direct read.

use super::extents::Segment;
use super::gather::{Gather, SEGMENTS_MAX};
use super::reader::Reader;
use super::stride::{STRIDES_MAX, Strides};
use bytes::{Bytes, BytesMut};
use quarry_common::error::Result;
use quarry_common::ids::Version;
use quarry_common::sync::lock;
use quarry_common::task;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// Timeout of a batch. It bounds the time for which an unavailable record delays the others.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// How long nothing is prefetched after a batch has failed.
const PAUSE: Duration = Duration::from_secs(10);

/// How long an unfinished batch keeps its memory.
const KEPT_FOR: Duration = Duration::from_secs(2);

/// The limit on prefetched batches. Each stride has one that is being read, and up to two after it.
const BATCHES_MAX: usize = 3 * STRIDES_MAX;

/// The data of a record and its version. It may be incomplete, as at the end of the file.
type Record = (Version, Bytes);

/// Records that are fetched together. Dropping the batch cancels that.
struct Batch {
    ranges: Vec<Range<u64>>,
    started_at: Instant,
    records: watch::Receiver<Option<Vec<Record>>>,
    _loading: AbortOnDropHandle<()>,
}

impl Batch {
    /// Starts loading, if the memory budget allows it.
    fn start(reader: Arc<Reader>, ranges: Vec<Range<u64>>) -> Option<Arc<Batch>> {
        let len = ranges.iter().map(|range| range.end - range.start).sum();
        let permit = reader.context.shared.budget.try_read_ahead(len)?;
        let (sender, records) = watch::channel(None);
        let wanted = ranges.clone();
        let loading = task::spawn(async move {
            // After a failure, each read fetches its own range and gets its own error.
            if let Ok(Ok(found)) = tokio::time::timeout(LOAD_TIMEOUT, load(reader, wanted)).await {
                sender.send_replace(Some(found));
                tokio::time::sleep(KEPT_FOR).await;
                sender.send_replace(None);
            }
            drop(permit);
        });
        Some(Arc::new(Batch {
            ranges,
            started_at: Instant::now(),
            records,
            _loading: AbortOnDropHandle::new(loading),
        }))
    }
}

/// Reads the records of a batch, or only the first ones if they are very fragmented.
async fn load(reader: Arc<Reader>, ranges: Vec<Range<u64>>) -> Result<Vec<Record>> {
    let mut segments: Vec<(u64, Segment)> = Vec::new();
    // The version, length and number of segments of each record.
    let mut shapes = Vec::new();
    for Range { start, end } in ranges {
        let mut window = reader.window(start, end - start).await?;
        let version = window.data_version;
        let before = segments.len();
        let mut at = start;
        while segments.len() < SEGMENTS_MAX
            && let Some(segment) = window.at(at, end - at)
        {
            let len = segment.span();
            segments.push((at, segment));
            at += len;
            if at < end && at == window.range().end {
                window = reader.window(at, end - at).await?;
            }
            if window.data_version != version {
                break;
            }
        }
        shapes.push((version, (at - start) as usize, segments.len() - before));
    }
    let (found, failure) = Gather::new(segments).fetch(&reader).await;
    if let Some(failure) = failure {
        return Err(failure.error);
    }
    let mut found = found.into_iter();
    let records = shapes.into_iter().map(|(version, len, count)| {
        let mut bytes = BytesMut::with_capacity(len);
        for piece in found.by_ref().take(count) {
            bytes.extend_from_slice(&piece);
        }
        (version, bytes.freeze())
    });
    Ok(records.collect())
}

#[derive(Default)]
struct State {
    strides: Strides,
    /// Oldest first.
    batches: VecDeque<Arc<Batch>>,
    paused_until: Option<Instant>,
}

/// The access pattern and the prefetched records of one reader.
#[derive(Default)]
pub(super) struct StridePrefetcher(Mutex<State>);

impl StridePrefetcher {
    /// Records a read, and returns its data if that was prefetched and is still current.
    ///
    /// # Errors
    /// The failure to fetch the extents.
    pub async fn read(&self, reader: &Arc<Reader>, read: Range<u64>) -> Result<Option<Bytes>> {
        let Some((batch, at)) = self.advance(reader, &read) else {
            return Ok(None);
        };
        let mut records = batch.records.clone();
        let record = match records.wait_for(Option::is_some).await {
            Ok(records) => records.as_ref().map(|records| records[at].clone()),
            Err(_) => None,
        };
        let Some((version, bytes)) = record else {
            self.reset(Some(Instant::now() + PAUSE));
            return Ok(None);
        };
        let window = reader.any_window(read.start).await?;
        if window.data_version != version {
            self.reset(None);
            return Ok(None);
        }
        let start = batch.ranges[at].start;
        let part = (read.start - start) as usize..(read.end - start) as usize;
        Ok((part.end <= bytes.len() && read.end <= window.size).then(|| bytes.slice(part)))
    }

    /// Starts the batch that is due, and returns the batch and the index of the record that covers `read`.
    fn advance(&self, reader: &Arc<Reader>, read: &Range<u64>) -> Option<(Arc<Batch>, usize)> {
        let (state, now) = (&mut *lock(&self.0), Instant::now());
        if state.paused_until.is_some_and(|until| now < until) {
            return None;
        }
        let batches = &mut state.batches;
        batches.retain(|batch| now - batch.started_at < KEPT_FOR);
        let next = state.strides.record(read);
        if !next.is_empty() {
            if batches.len() == BATCHES_MAX {
                batches.pop_front();
            }
            batches.extend(Batch::start(reader.clone(), next));
        }
        let covers = |range: &Range<u64>| range.start <= read.start && read.end <= range.end;
        let (number, at) = (batches.iter().enumerate())
            .find_map(|(number, batch)| Some((number, batch.ranges.iter().position(covers)?)))?;
        let batch = batches[number].clone();
        if at + 1 == batch.ranges.len() {
            batches.remove(number);
        }
        Some((batch, at))
    }

    fn reset(&self, paused_until: Option<Instant>) {
        *lock(&self.0) = State {
            paused_until,
            ..State::default()
        };
    }
}
