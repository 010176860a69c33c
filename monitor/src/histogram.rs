//! A histogram of durations with fixed buckets.

use std::time::Duration;

/// The inclusive upper bounds of the buckets, in microseconds. One more bucket takes everything above.
const BOUNDS: [u64; 17] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000, 60_000_000,
];

/// Counts durations in buckets from 100 µs to 60 s.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    counts: [u64; BOUNDS.len() + 1],
    sum: Duration,
}

impl Histogram {
    /// Counts one duration.
    pub fn observe(&mut self, duration: Duration) {
        let bucket = BOUNDS.partition_point(|bound| Duration::from_micros(*bound) < duration);
        self.counts[bucket] += 1;
        self.sum = self.sum.saturating_add(duration);
    }

    /// Rebuilds a histogram from [`Histogram::counts`], without its sum. Surplus buckets are ignored.
    pub fn from_counts(counts: &[u64]) -> Histogram {
        Histogram {
            counts: std::array::from_fn(|at| counts.get(at).copied().unwrap_or(0)),
            sum: Duration::ZERO,
        }
    }

    /// The count of each bucket, from the shortest durations on.
    pub fn counts(&self) -> Vec<u64> {
        self.counts.to_vec()
    }

    /// The number of durations.
    pub fn count(&self) -> u64 {
        self.counts.into_iter().fold(0, u64::saturating_add)
    }

    /// The sum of all durations.
    pub fn sum(&self) -> Duration {
        self.sum
    }

    /// Adds the durations of `other`.
    pub fn add(&mut self, other: &Histogram) {
        for (count, more) in self.counts.iter_mut().zip(other.counts) {
            *count = count.saturating_add(more);
        }
        self.sum = self.sum.saturating_add(other.sum);
    }

    /// The durations that were counted after the copy `earlier` was made.
    pub fn since(&self, earlier: &Histogram) -> Histogram {
        Histogram {
            counts: std::array::from_fn(|at| self.counts[at].saturating_sub(earlier.counts[at])),
            sum: self.sum.saturating_sub(earlier.sum),
        }
    }

    /// Estimates the quantile `q`, from 0 to 1, by linear interpolation within its bucket, as Prometheus does. The result is
    /// at most 60 s, and `None` if the histogram is empty.
    pub fn quantile(&self, q: f64) -> Option<Duration> {
        let rank = q.clamp(0.0, 1.0) * self.count() as f64;
        let mut below = 0.0;
        let mut lower = 0;
        for (upper, count) in BOUNDS.into_iter().zip(self.counts) {
            let count = count as f64;
            if count > 0.0 && below + count >= rank {
                let share = (rank - below) / count;
                let within = ((upper - lower) as f64 * share).round() as u64;
                return Some(Duration::from_micros(lower + within));
            }
            (below, lower) = (below + count, upper);
        }
        (self.count() > 0).then_some(Duration::from_micros(lower))
    }

    /// The upper bound in seconds and the count of each finite bucket. The counts are not cumulative.
    pub(crate) fn buckets(&self) -> Vec<(f64, u64)> {
        let bounds = BOUNDS.into_iter().map(|micros| micros as f64 / 1e6);
        bounds.zip(self.counts).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(micros: &[u64]) -> Histogram {
        let mut histogram = Histogram::default();
        for micros in micros {
            histogram.observe(Duration::from_micros(*micros));
        }
        histogram
    }

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        let buckets = of(&[0, 100, 101, 60_000_001]).buckets();
        assert_eq!(buckets[..3], [(0.0001, 2), (0.00025, 1), (0.0005, 0)]);
        assert_eq!(buckets.last(), Some(&(60.0, 0)));
    }

    #[test]
    fn quantiles_interpolate_and_stop_at_the_last_bound() {
        assert_eq!(of(&[]).quantile(0.5), None);
        let histogram = of(&[600, 700, 800, 99_000_000]);
        let micros = |q| histogram.quantile(q).unwrap().as_micros();
        assert_eq!(
            [0.0, 0.375, 0.75, 1.0].map(micros),
            [500, 750, 1_000, 60_000_000]
        );
    }

    #[test]
    fn counts_from_a_peer_cannot_overflow() {
        let mut histogram = Histogram::from_counts(&[u64::MAX; 64]);
        histogram.add(&Histogram::from_counts(&of(&[5]).counts()));
        assert_eq!(histogram.count(), u64::MAX);
        assert!(histogram.quantile(0.99).is_some());
    }

    #[test]
    fn since_undoes_add() {
        let (earlier, more) = (of(&[5, 3_000]), of(&[3_000, 70_000]));
        let mut later = earlier.clone();
        later.add(&more);
        assert_eq!((later.count(), later.since(&earlier)), (4, more));
    }
}
