//! Detects reads at a constant distance from each other, forward or backward, and predicts the next ones. This module
//! performs no IO.
//!
//! The kernel rounds reads to pages, which hides the exact stride. A prediction therefore covers every stride that
//! agrees with the reads so far.

use std::collections::VecDeque;
use std::ops::Range;

/// The unit to which the kernel rounds reads.
const PAGE_LEN: u64 = 4_096;

/// The longest read that is predicted. A longer one amortizes its round trip, or is the kernel's own read-ahead.
const RECORD_LEN_MAX: u64 = 512 << 10;

/// Limits on the records that are fetched together. A stride has about two such batches ahead of its reader.
const BATCH_RECORDS_MAX: u64 = 64;
const BATCH_LEN_MAX: u64 = 1 << 20;

/// Prefetching starts after this many equal steps.
const STEPS_MIN: u64 = 4;

/// The number of interleaved strides that are tracked per file. Finding one takes two of its earlier reads.
pub(super) const STRIDES_MAX: usize = 8;
const RECENT_MAX: usize = 2 * STRIDES_MAX;

/// One byte in the fixed-point numbers of a [`Stride`].
const ONE: i128 = 1 << 24;

fn fixed(bytes: u64) -> i128 {
    i128::from(bytes) * ONE
}

/// Reads of about the same length at a constant distance.
#[derive(Clone, Debug)]
struct Stride {
    first: Range<u64>,
    last: Range<u64>,
    steps: u64,
    /// The unit to which the reads may have been rounded.
    unit: u64,
    /// Whether all steps and lengths were equal, so that rounding has had no effect.
    is_exact: bool,
    /// Bounds on the distance, and on the last record before it was rounded.
    step_min: i128,
    step_max: i128,
    start_min: i128,
    end_max: i128,
    /// The number of records after the last read that were predicted.
    ahead: u64,
}

impl Stride {
    fn new(read: &Range<u64>) -> Stride {
        let is_rounded = (read.start | read.end).is_multiple_of(PAGE_LEN);
        Stride {
            first: read.clone(),
            last: read.clone(),
            steps: 0,
            unit: if is_rounded { PAGE_LEN } else { 1 },
            is_exact: true,
            step_min: i128::MIN,
            step_max: i128::MAX,
            start_min: fixed(read.start),
            end_max: fixed(read.end),
            ahead: 0,
        }
    }

    /// Returns the stride after `read`, if that continues it.
    fn then(&self, read: &Range<u64>) -> Option<Stride> {
        let steps = i128::from(self.steps + 1);
        let error = fixed(self.unit - 1);
        let distance = fixed(read.start) - fixed(self.first.start);
        let step_min = self.step_min.max((distance - error) / steps);
        let step_max = self.step_max.min((distance + error) / steps);
        let len_change = (read.end - read.start).abs_diff(self.first.end - self.first.start);
        if step_min > step_max || (step_min..=step_max).contains(&0) || len_change > self.unit {
            return None;
        }
        let step = fixed(read.start) - fixed(self.last.start);
        let is_exact = self.is_exact && len_change == 0 && step * steps == distance;
        let (start, end) = (fixed(read.start), fixed(read.end));
        Some(Stride {
            first: self.first.clone(),
            last: read.clone(),
            steps: self.steps + 1,
            unit: self.unit,
            is_exact,
            step_min,
            step_max,
            start_min: (self.start_min + step_min).clamp(start, start + error),
            end_max: (self.end_max + step_max).clamp(end - error, end),
            // Predictions that assumed no rounding are wrong from here on.
            ahead: if is_exact == self.is_exact { self.ahead.saturating_sub(1) } else { 0 },
        })
    }

    /// Returns a range that covers the read `count` steps after the last, if a file can have it.
    fn predict(&self, count: u64) -> Option<Range<u64>> {
        let count = i128::from(count);
        let (start, end) = if self.is_exact {
            let (start, end) = (fixed(self.last.start), fixed(self.last.end));
            let step = (start - fixed(self.first.start)) / i128::from(self.steps);
            (start + count * step, end + count * step)
        } else {
            let start = self.start_min + count * self.step_min;
            (start, self.end_max + count * self.step_max)
        };
        // The conversions fail outside the offsets of a file.
        let start = u64::try_from(start.max(0) / ONE).ok()?;
        let end = u64::try_from(end / ONE).ok()?;
        let range = start - start % self.unit..end.checked_next_multiple_of(self.unit)?;
        (!range.is_empty()).then_some(range)
    }

    /// Returns the next batch if it is due. No more records are ahead than have been read.
    fn next_batch(&mut self) -> Vec<Range<u64>> {
        let fitting = BATCH_LEN_MAX / (self.last.end - self.last.start);
        let count = (self.steps / 2).min(fitting).min(BATCH_RECORDS_MAX);
        if self.steps < STEPS_MIN || self.ahead > count {
            return Vec::new();
        }
        let batch = self.ahead + 1..=self.ahead + count;
        self.ahead += count;
        batch.map_while(|count| self.predict(count)).collect()
    }
}

/// The access pattern of one file. Both lists have their most recent entry first.
#[derive(Debug, Default)]
pub(super) struct Strides {
    recent: VecDeque<Range<u64>>,
    known: VecDeque<Stride>,
}

impl Strides {
    /// Records a read, and returns the ranges to prefetch, in the order in which they will be read.
    pub fn record(&mut self, read: &Range<u64>) -> Vec<Range<u64>> {
        let mut batch = Vec::new();
        let precedes = |other: &Range<u64>| other.start < read.start && read.start <= other.end;
        if let Some(at) = self.recent.iter().position(precedes) {
            // Sequential readers have their own read-ahead.
            self.recent.remove(at);
        } else if (1..=RECORD_LEN_MAX).contains(&(read.end - read.start))
            && let Some(mut stride) = self.take_continued(read).or_else(|| self.detect(read))
        {
            batch = stride.next_batch();
            self.known.truncate(STRIDES_MAX - 1);
            self.known.push_front(stride);
        }
        self.recent.truncate(RECENT_MAX - 1);
        self.recent.push_front(read.clone());
        batch
    }

    fn take_continued(&mut self, read: &Range<u64>) -> Option<Stride> {
        let mut known = self.known.iter().enumerate();
        let (at, stride) = known.find_map(|(at, stride)| Some((at, stride.then(read)?)))?;
        self.known.remove(at);
        Some(stride)
    }

    /// Finds two recent reads that form a stride with `read`.
    fn detect(&self, read: &Range<u64>) -> Option<Stride> {
        self.recent.iter().enumerate().find_map(|(at, second)| {
            let expected = second.start.wrapping_mul(2).wrapping_sub(read.start);
            let earlier = self.recent.range(at + 1..);
            let mut near = earlier.filter(|first| first.start.abs_diff(expected) <= PAGE_LEN);
            near.find_map(|first| Stride::new(first).then(second)?.then(read))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the predicted reads and the prefetched bytes, as percentages of all reads and their bytes.
    fn replay(starts: impl Iterator<Item = u64>, len: u64, unit: u64) -> (u64, u64) {
        let (mut strides, mut fetched) = (Strides::default(), Vec::<Range<u64>>::new());
        let (mut reads, mut hits, mut read_len) = (0, 0, 0);
        for start in starts {
            let read = start - start % unit..(start + len).next_multiple_of(unit);
            let covers = |range: &Range<u64>| range.start <= read.start && read.end <= range.end;
            hits += u64::from(fetched.iter().rev().any(covers));
            (reads, read_len) = (reads + 1, read_len + read.end - read.start);
            fetched.extend(strides.record(&read));
        }
        let fetched_len: u64 = fetched.iter().map(|range| range.end - range.start).sum();
        (100 * hits / reads, 100 * fetched_len / read_len)
    }

    #[test]
    fn strides_are_predicted_in_both_directions_with_and_without_rounding() {
        for len in [3_901, 4_096, 4_100, 47_008, 65_536, 300_000] {
            for (ranks, unit) in [(2, 1), (4, PAGE_LEN), (7, PAGE_LEN), (1_000, PAGE_LEN)] {
                let starts = (0..2_000).map(|step| (step * ranks + 1) * len);
                let backward = replay(starts.clone().rev(), len, unit);
                for (hits, bytes) in [replay(starts, len, unit), backward] {
                    assert!(hits >= 98 && bytes <= 140, "{len} {ranks}: {hits} {bytes}");
                }
            }
        }
    }

    #[test]
    fn interleaved_strides_are_tracked_separately() {
        let starts = (0..3_000u64).map(|at| ((at % 3).pow(2) << 32) + at / 3 * 200_000);
        assert!(replay(starts, 47_008, PAGE_LEN).0 >= 98);
    }

    #[test]
    fn sequential_repeated_and_random_reads_are_not_prefetched() {
        let sequential = (0..1_000).map(|at| at * PAGE_LEN);
        assert_eq!(replay(sequential, PAGE_LEN, 1).1, 0);
        assert_eq!(replay([PAGE_LEN; 100].into_iter(), PAGE_LEN, 1).1, 0);
        let random = (0..2_000u64).map(|at| at.pow(5) % 10_007 * PAGE_LEN);
        assert_eq!(replay(random, PAGE_LEN, 1).1, 0);
    }

    #[test]
    fn predictions_stay_within_the_range_of_offsets() {
        let starts = (0..16).map(|at| at << 60);
        assert_eq!(replay(starts.clone().rev(), 1, 1), replay(starts, 1, 1));
    }
}
