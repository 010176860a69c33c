//! Exponential backoff, with optional jitter so that many clients do not retry in step.

use std::time::{Duration, Instant};

/// A sequence of delays that double from a first delay up to a maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    /// The number of delays handed out so far.
    step: u32,
}

impl Backoff {
    /// Starts at `first`. No delay exceeds `max`.
    pub const fn new(first: Duration, max: Duration) -> Backoff {
        Backoff {
            first,
            max,
            step: 0,
        }
    }

    /// The delay after `step` doublings, for callers that count failures themselves.
    pub fn delay_at(&self, step: u32) -> Duration {
        let factor = 2u32.saturating_pow(step);
        self.first.saturating_mul(factor).min(self.max)
    }

    /// Returns the next delay and advances the sequence.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay_at(self.step);
        self.step = self.step.saturating_add(1);
        delay
    }

    /// Makes every further delay the maximum.
    pub fn skip_to_max(&mut self) {
        self.first = self.max;
    }

    /// Sleeps for a random time between half and all of the next delay, but not past `deadline`.
    pub async fn wait(&mut self, deadline: Instant) {
        let jitter = rand::random_range(0.5..1.0);
        tokio::time::sleep(self.next_pause(jitter, Instant::now(), deadline)).await;
    }

    /// The next delay, scaled by `jitter` and cut off at `deadline`.
    fn next_pause(&mut self, jitter: f64, now: Instant, deadline: Instant) -> Duration {
        let left = deadline.saturating_duration_since(now);
        self.next_delay().mul_f64(jitter).min(left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn delays_double_up_to_the_maximum() {
        for (first, max, expected) in [
            (20, 150, [20, 40, 80, 150, 150]),
            (30, 2_000, [30, 60, 120, 240, 480]),
            (50, 50, [50; 5]),
            (80, 50, [50; 5]),
            (0, 50, [0; 5]),
        ] {
            let mut backoff = Backoff::new(ms(first), ms(max));
            let by_step = [0, 1, 2, 3, 4].map(|step| backoff.delay_at(step));
            assert_eq!(by_step, expected.map(ms));
            assert_eq!([(); 5].map(|()| backoff.next_delay()), by_step);
        }
    }

    #[test]
    fn many_failures_do_not_overflow() {
        for max in [ms(600_000), Duration::MAX] {
            assert_eq!(Backoff::new(max / 600, max).delay_at(u32::MAX), max);
        }
    }

    #[test]
    fn the_ramp_can_be_skipped() {
        let mut backoff = Backoff::new(ms(1), ms(600));
        backoff.skip_to_max();
        assert_eq!([(); 2].map(|()| backoff.next_delay()), [ms(600); 2]);
    }

    #[test]
    fn a_pause_is_jittered_and_ends_at_the_deadline() {
        let start = Instant::now();
        for (jitter, now, deadline, expected) in [
            (1.0, 0, 9_000, 1_000),
            (0.5, 0, 9_000, 500),
            (1.0, 100, 400, 300),
            (1.0, 500, 400, 0),
        ] {
            let mut backoff = Backoff::new(ms(1_000), ms(8_000));
            let pause = backoff.next_pause(jitter, start + ms(now), start + ms(deadline));
            assert_eq!(pause, ms(expected));
        }
    }
}
