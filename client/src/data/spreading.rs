//! Decides where a writer that outruns one pipeline ends its chunks early, so that several pipelines work at once.
//! Such a chunk is a spread chunk.

use super::DataLink;
use quarry_common::computer::Computer;
use quarry_common::limits::CHUNK_LEN_MAX;
use quarry_common::map::DiskState;
use quarry_common::map::rules::Rules;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// Spread chunks end at multiples of this, and have at least half of it, which is too long to be merged or coalesced.
pub(super) const SPREAD_LEN_MIN: u64 = 4 << 20;
const SPREAD_LEN_MAX: u64 = CHUNK_LEN_MAX as u64 / 4;

/// A file of up to this length is one chunk. A short second one would gain little, and could not be erasure-coded.
const FIRST_END_MIN: u64 = 2 * SPREAD_LEN_MIN;

/// Spread chunks get longer when a client would write more than these per second, because each costs metadata and syncs.
const CHUNKS_PER_SECOND: f64 = 16.0;

/// The spread chunks in flight hold at most the work of this time. More would only wait on a busy cluster or a narrow link.
const IN_FLIGHT_SECONDS: f64 = 5.0;

/// A pipeline waits for its busiest member, so a disk needs several spread chunks to be busy all the time.
const CHUNKS_PER_DISK: u64 = 6;

/// The limit on a file's spread chunks in flight before any rate is known, and the assumed rate of a pipeline then.
const FIRST_WIDTH_MAX: u64 = 12;
const FIRST_RATE: f64 = 40e6;

/// The bytes of a client's spread chunks in flight.
fn memory_len() -> u64 {
    Computer::current().buffers(128 << 20, 16)
}

/// Creates the budget for the spread chunks of a client.
pub(super) fn memory() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(memory_len() as usize))
}

/// A range that has reached a multiple of [`SPREAD_LEN_MIN`], with more data to come.
pub(super) struct Candidate {
    /// The end of the range in the file.
    pub end: u64,
    /// The bytes that no commit has taken, those that are not acknowledged, and those that are not sent.
    pub len: u64,
    pub held: u64,
    pub unsent: u64,
    /// The time since its first byte.
    pub age: Duration,
}

/// Counts as a spread chunk in flight until it is dropped.
pub(super) struct SpreadChunk {
    in_flight: watch::Sender<u64>,
    _memory: OwnedSemaphorePermit,
}

impl Drop for SpreadChunk {
    fn drop(&mut self) {
        self.in_flight.send_modify(|count| *count -= 1);
    }
}

/// The number of a file's spread chunks in flight. Most files have none, and allocate nothing.
#[derive(Default)]
pub(super) struct SpreadChunks(Option<watch::Sender<u64>>);

impl SpreadChunks {
    /// Whether any are in flight.
    pub fn is_active(&self) -> bool {
        self.0.as_ref().is_some_and(|count| *count.borrow() > 0)
    }

    /// Returns a spread chunk if the range should end here.
    pub fn cut(&mut self, link: &DataLink, range: &Candidate) -> Option<SpreadChunk> {
        let rates = link.write_queue.rates();
        let carried = rates.map_or(FIRST_RATE, |(_, single)| single) * range.age.as_secs_f64();
        let outruns = range.len as f64 > carried || range.unsent >= 2 * SPREAD_LEN_MIN;
        let len = spread_len(rates);
        if !outruns
            || range.end < FIRST_END_MIN
            || range.len < len / 2
            || !range.end.is_multiple_of(len)
            || pipelines(link)? < 2
        {
            return None;
        }
        self.add(link, range.held)
    }

    /// Counts a range that holds this many bytes as a spread chunk, if there is memory for it.
    pub fn add(&mut self, link: &DataLink, held: u64) -> Option<SpreadChunk> {
        let memory = link
            .spread_memory
            .clone()
            .try_acquire_many_owned(held as u32)
            .ok()?;
        let in_flight = self.0.get_or_insert_default().clone();
        in_flight.send_modify(|count| *count += 1);
        Some(SpreadChunk {
            in_flight,
            _memory: memory,
        })
    }

    /// Waits until another chunk should start. The later its disks are chosen, the better their load is known.
    pub async fn wait_for_capacity(&self, link: &DataLink) {
        let Some(in_flight) = &self.0 else {
            return;
        };
        let pipelines = pipelines(link).unwrap_or(1);
        let mut count = in_flight.subscribe();
        while *count.borrow_and_update() >= width(pipelines, link.write_queue.rates())
            && count.changed().await.is_ok()
        {}
    }
}

fn spread_len(rates: Option<(f64, f64)>) -> u64 {
    let len = rates.map_or(0.0, |(total, _)| total / CHUNKS_PER_SECOND) as u64;
    len.clamp(SPREAD_LEN_MIN, SPREAD_LEN_MAX)
        .next_power_of_two()
}

/// The limit on a file's spread chunks in flight.
fn width(pipelines: u64, rates: Option<(f64, f64)>) -> u64 {
    let wanted = match rates {
        None => (3 * pipelines).min(FIRST_WIDTH_MAX),
        // The total is underestimated until several spread chunks have finished.
        Some((_, single)) if single * IN_FLIGHT_SECONDS > 2.0 * spread_len(rates) as f64 => {
            memory_len() / spread_len(rates)
        }
        Some((total, _)) => memory_len()
            .min((total * IN_FLIGHT_SECONDS) as u64)
            .div_ceil(spread_len(rates)),
    };
    wanted.min(CHUNKS_PER_DISK * pipelines).max(2)
}

/// The number of pipelines that share no disk. `None` if all would share this host or a distant link.
fn pipelines(link: &DataLink) -> Option<u64> {
    if link.prefers_own_host.load(Ordering::Relaxed) || link.is_distant() {
        return None;
    }
    let map = link.map.get();
    let pool = map.pool(link.written_pool(&map)?).ok()?;
    let rules = Rules::of(pool);
    let disks = map
        .topology
        .disks
        .iter()
        .filter(|(id, disk)| disk.state == DiskState::In && rules.allows(**id));
    Some((disks.count() / pool.redundancy.members()) as u64)
}
