//! The size of a sequential reader's read-ahead window, which grows on links with a long round trip.

use crate::data::budget::MemoryPermit;
use quarry_common::net::BUFFER_LEN;
use std::time::{Duration, Instant};

/// The usual window. It matches the socket buffer, into which several servers send at once, and is small enough for
/// buffers to stay in the CPU cache. (Measured on two cores: 1.2 GB/s at 1.4 CPU-s/GB, against 0.8 GB/s at 1.9 CPU-s/GB
/// with 4 MiB units in a 32 MiB window.)
pub const WINDOW_LEN: u64 = BUFFER_LEN as u64;

/// The largest window, which allows 200 MB/s at a round trip of 80 ms.
const WINDOW_LEN_MAX: u64 = 4 * WINDOW_LEN;

/// If a window takes longer than this to consume, the link's bandwidth or the consumer is the limit, and a larger window
/// would only delay each read.
const QUICK: Duration = Duration::from_secs(1);

/// The read-ahead window of one reader.
pub struct ReadWindow {
    /// One reservation for each [`WINDOW_LEN`] beyond the first.
    extensions: Vec<MemoryPermit>,
    consumed: u64,
    since: Instant,
}

impl ReadWindow {
    /// Creates the usual window.
    pub fn new(now: Instant) -> ReadWindow {
        ReadWindow {
            extensions: Vec::new(),
            consumed: 0,
            since: now,
        }
    }

    /// Returns how many bytes may be in flight.
    pub fn limit(&self) -> u64 {
        WINDOW_LEN * (1 + self.extensions.len() as u64)
    }

    /// Records that `len` bytes left the window. After each window that was consumed quickly, it grows if `reserve`
    /// grants the additional bytes.
    pub fn handle_consumed(
        &mut self,
        len: u64,
        now: Instant,
        reserve: impl FnOnce(u64) -> Option<MemoryPermit>,
    ) {
        self.consumed += len;
        if self.consumed < self.limit() {
            return;
        }
        if now - self.since < QUICK && self.limit() < WINDOW_LEN_MAX {
            self.extensions.extend(reserve(WINDOW_LEN));
        }
        (self.consumed, self.since) = (0, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::budget::MemoryBudget;

    /// Consumes ten windows, each in `took`.
    fn read(budget: &MemoryBudget, took: Duration) -> ReadWindow {
        let mut now = Instant::now();
        let mut window = ReadWindow::new(now);
        for _ in 0..10 {
            now += took;
            window.handle_consumed(window.limit(), now, |len| budget.try_read_ahead(len));
        }
        window
    }

    #[test]
    fn quick_readers_grow_their_windows_within_a_common_budget() {
        let budget = MemoryBudget::new(8 * 4 * WINDOW_LEN);
        let round_trip = Duration::from_millis(80);
        assert_eq!(read(&budget, 2 * QUICK).limit(), WINDOW_LEN);
        let readers = [(); 3].map(|()| read(&budget, round_trip));
        let limits = readers.each_ref().map(ReadWindow::limit);
        assert_eq!(limits, [WINDOW_LEN_MAX, 2 * WINDOW_LEN, WINDOW_LEN]);
        drop(readers);
        assert_eq!(read(&budget, round_trip).limit(), WINDOW_LEN_MAX);
    }
}
