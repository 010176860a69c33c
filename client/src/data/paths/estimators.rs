//! Moving estimates of throughput and latency.

use std::collections::VecDeque;
use std::time::Duration;

/// Number of latency samples from which the 95th percentile is taken.
const SAMPLES: usize = 128;

/// The bounds of the delay before a hedged read, and its value until enough reads have finished.
const HEDGE_AFTER_MIN: Duration = Duration::from_millis(100);
const HEDGE_AFTER_MAX: Duration = Duration::from_secs(2);
const HEDGE_AFTER_FIRST: Duration = Duration::from_millis(500);

/// The throughput of recent transfers, which may complete in bursts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Throughput {
    bytes: f64,
    seconds: f64,
}

impl Throughput {
    /// The weight that older transfers keep.
    const DECAY: f64 = 0.85;

    pub fn add(&mut self, bytes: u64, took: Duration) {
        self.bytes = self.bytes * Throughput::DECAY + bytes as f64;
        self.seconds = self.seconds * Throughput::DECAY + took.as_secs_f64();
    }

    /// The rate in bytes per second, once a transfer has finished.
    pub fn rate(self) -> Option<f64> {
        (self.bytes > 0.0).then(|| self.bytes / self.seconds.max(1e-6))
    }
}

/// The latencies of the latest reads on all paths.
#[derive(Debug, Default)]
pub(super) struct TailLatency {
    samples: VecDeque<Duration>,
    since_computed: usize,
    p95: Option<Duration>,
}

impl TailLatency {
    pub fn add(&mut self, took: Duration) {
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(took);
        self.since_computed += 1;
        if self.since_computed >= SAMPLES / 8 {
            self.since_computed = 0;
            let mut sorted = Vec::from(self.samples.clone());
            sorted.sort_unstable();
            self.p95 = Some(sorted[sorted.len() * 95 / 100]);
        }
    }

    /// The delay after which to send a hedged read: twice the 95th percentile.
    pub fn hedge_after(&self) -> Duration {
        let bounded = |p95: Duration| (2 * p95).clamp(HEDGE_AFTER_MIN, HEDGE_AFTER_MAX);
        self.p95.map_or(HEDGE_AFTER_FIRST, bounded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hedge_delay_exceeds_nearly_all_latencies() {
        let mut tail = TailLatency::default();
        for (took, expected) in [
            (Duration::from_millis(300), Duration::from_millis(600)),
            (Duration::from_micros(300), HEDGE_AFTER_MIN),
        ] {
            (0..SAMPLES).for_each(|_| tail.add(took));
            assert_eq!(tail.hedge_after(), expected);
        }
    }
}
