//! Estimates when the moves will end, from the rate at which placement groups have finished.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The rate is that of the last six hours, since one large group takes about an hour.
const SAMPLE_EVERY: Duration = Duration::from_secs(10);
const SAMPLES_MAX: usize = 6 * 360;

/// The number of groups that were left to move, over time.
#[derive(Debug, Default)]
pub(super) struct Forecast {
    samples: VecDeque<(Instant, u64)>,
    left: u64,
}

impl Forecast {
    pub fn observe(&mut self, left: u64, now: Instant) {
        self.left = left;
        let is_due = |&(at, before): &(Instant, u64)| left > before || now >= at + SAMPLE_EVERY;
        if left == 0 {
            self.samples.clear();
        } else if self.samples.back().is_none_or(is_due) {
            self.samples.push_back((now, left));
        }
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
    }

    /// `None` until a group has finished.
    pub fn seconds_left(&self, now: Instant) -> Option<u64> {
        // The number also rises for a moment, whenever a server restarts.
        let (since, before) = self
            .samples
            .iter()
            .find(|(_, before)| *before > self.left)?;
        let spent = now.saturating_duration_since(*since).as_secs();
        Some((spent * self.left).div_ceil(before - self.left))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_follows_the_rate_and_survives_a_restart_of_a_server() {
        let (mut forecast, start) = (Forecast::default(), Instant::now());
        for (seconds, left, expected) in [
            (0, 100, None),
            (60, 90, Some(540)),
            (90, 900, None),
            (120, 80, Some(480)),
            (600, 0, None),
            (900, 50, None),
        ] {
            let now = start + Duration::from_secs(seconds);
            forecast.observe(left, now);
            assert_eq!(forecast.seconds_left(now), expected, "after {seconds} s");
        }
    }
}
