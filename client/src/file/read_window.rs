//! The size of a sequential reader's read-ahead window, which grows while the reader waits and throughput improves.

use crate::data::budget::{MemoryBudget, MemoryPermit};
use quarry_common::net::BUFFER_LEN;
use std::time::{Duration, Instant};

/// The least window. It matches the socket buffer, into which several servers send at once, and is small enough for
/// buffers to stay in the CPU cache. (Measured on two cores: 1.2 GB/s at 1.4 CPU-s/GB, against 0.8 GB/s at 1.9 CPU-s/GB
/// with 4 MiB units in a 32 MiB window.)
pub const WINDOW_LEN: u64 = BUFFER_LEN as u64;

/// A window holds at most the data of this time. On a narrow link, a larger one would only delay each read.
const WINDOW_SECONDS: f64 = 4.0;

/// Below this rate, in bytes per second, the CPU cache does not matter, and a window that is too large costs nothing: its
/// units wait for their turns. Above it, a size has to prove itself.
const FAST: f64 = 150e6;

/// The least duration of a round at that rate, and the rounds between trials after one has failed.
const TRIAL_TIME: Duration = Duration::from_millis(50);
const REST_ROUNDS: u32 = 8;

/// The factor by which the larger of two windows must be faster.
const GAIN_MIN: f64 = 1.15;

/// The read-ahead window of one reader.
pub struct ReadWindow {
    limit: u64,
    /// The memory beyond [`WINDOW_LEN`].
    permit: Option<MemoryPermit>,
    /// The start of this round, its bytes, and the reader's waits in it.
    since: Instant,
    consumed: u64,
    waited: Duration,
    /// The limit and the rate before this round, if it is a trial.
    before_trial: Option<(u64, f64)>,
    tries_larger: bool,
    rest: u32,
}

impl ReadWindow {
    /// Creates the least window.
    pub fn new(now: Instant) -> ReadWindow {
        ReadWindow {
            limit: WINDOW_LEN,
            permit: None,
            since: now,
            consumed: 0,
            waited: Duration::ZERO,
            before_trial: None,
            tries_larger: false,
            rest: 0,
        }
    }

    /// Returns how many bytes may be in flight.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Records that `len` bytes left the window, and how long the reader `waited` for them.
    pub fn handle_consumed(
        &mut self,
        len: u64,
        waited: Duration,
        now: Instant,
        budget: &MemoryBudget,
    ) {
        self.consumed += len;
        self.waited += waited;
        let took = now.saturating_duration_since(self.since);
        let rate = self.consumed as f64 / took.as_secs_f64();
        let is_over = if rate < FAST {
            self.consumed >= WINDOW_LEN.max(self.limit / 2)
        } else {
            self.consumed >= 2 * self.limit && took >= TRIAL_TIME
        };
        if !is_over {
            return;
        }
        let before = self.before_trial.take();
        let wanted = if self.waited < took / 16 && took >= TRIAL_TIME {
            // Units arrive in bursts, so only a long round shows that the reader is the limit.
            self.limit * 3 / 4
        } else if rate < FAST {
            (2 * self.limit).min((rate * WINDOW_SECONDS) as u64)
        } else {
            self.judge(rate, before)
        };
        // A third of the memory is left to other readers.
        self.permit = None;
        let more = wanted
            .saturating_sub(WINDOW_LEN)
            .min(budget.read_ahead_left() * 2 / 3);
        self.permit = budget.try_read_ahead(more);
        self.limit = WINDOW_LEN + self.permit.as_ref().map_or(0, |_| more);
        (self.since, self.consumed, self.waited) = (now, 0, Duration::ZERO);
    }

    /// Keeps or reverts the size on trial, and returns the next one.
    fn judge(&mut self, rate: f64, before: Option<(u64, f64)>) -> u64 {
        if let Some((limit, earlier)) = before {
            let is_better = if self.tries_larger {
                rate >= earlier * GAIN_MIN
            } else {
                rate * GAIN_MIN > earlier
            };
            if !is_better {
                (self.tries_larger, self.rest) = (!self.tries_larger, REST_ROUNDS);
                return limit;
            }
        }
        if self.rest > 0 {
            self.rest -= 1;
            return self.limit;
        }
        self.tries_larger |= self.limit == WINDOW_LEN;
        self.before_trial = Some((self.limit, rate));
        if self.tries_larger { 2 * self.limit } else { self.limit / 2 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads 4 GiB at the MB/s that `rate` gives for a window in MiB, and returns the median window in MiB.
    fn read(budget: &MemoryBudget, waits: bool, rate: fn(u64) -> u64) -> u64 {
        let mut now = Instant::now();
        let (mut window, mut sizes) = (ReadWindow::new(now), Vec::new());
        for _ in 0..4_096 {
            let took = Duration::from_micros((1 << 20) / rate(window.limit() >> 20));
            now += took;
            window.handle_consumed(1 << 20, took * u32::from(waits), now, budget);
            sizes.push(window.limit() >> 20);
        }
        sizes.sort_unstable();
        sizes[sizes.len() / 2]
    }

    #[test]
    fn a_window_grows_while_the_reader_waits_and_throughput_improves() {
        let budget = MemoryBudget::new(256 << 20);
        assert_eq!(read(&budget, true, |mib| 2 * mib), 89, "slow servers");
        assert_eq!(
            read(&budget, true, |mib| 100 * mib.min(16)),
            16,
            "fast servers"
        );
        assert_eq!(read(&budget, true, |_| 1_000), 4, "the cores are the limit");
        assert_eq!(read(&budget, true, |_| 1), 4, "a narrow link");
        assert_eq!(read(&budget, false, |_| 50), 4, "a slow reader");
        budget.change(0, 192 << 20);
        assert_eq!(
            read(&budget, true, |mib| 2 * mib),
            25,
            "writers need their memory"
        );
    }
}
