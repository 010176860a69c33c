//! A disk's position in the scrub, and the schedule that follows from it.
//!
//! A chunk's *order* is its position on a ring of hash values, which is cut into [`SLICES`] equal slices. The cursor
//! moves round the ring and records when each slice was last verified. By default it begins one slice at a time at even
//! intervals. A request takes it round the ring once from its current position, so repeated requests starve no part of
//! the disk.

use quarry_common::ids::{ChunkId, PoolId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::scrub::{SLICES, ScrubReport, ScrubRun};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::time::Duration;

/// An undisturbed round takes this many tenths of the interval. The rest allows for downtime.
const ROUND_TENTHS: u32 = 8;

/// A slice that was not verified for this many tenths of the interval is due at once.
const URGENT_TENTHS: u32 = 9;

/// The bits of an order that lie within a slice.
const SLICE_BITS: u32 = u64::BITS - SLICES.trailing_zeros();

/// The progress of scrubbing on one disk. It is stored in the disk's `scrub` file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The first order that is still to be verified.
    position: u64,
    /// When scrubbing of this disk was set up. The age of a slice that was never verified counts from here.
    created_at: Nanos,
    /// When the latest slice was begun.
    entered_at: Nanos,
    /// For each slice, when its latest complete verification began.
    verified: Vec<Option<Nanos>>,
    run: Option<ScrubRun>,
    found: u64,
    /// Bad replicas that were not repaired yet. Missing and short ones have no quarantine marker, and a restart would
    /// forget them until the next round.
    pub unrepaired: Vec<(PoolId, ChunkId)>,
}

fn slice_of(order: u64) -> usize {
    (order >> SLICE_BITS) as usize
}

fn orders_of(slice: usize) -> RangeInclusive<u64> {
    let first = (slice as u64) << SLICE_BITS;
    first..=first | ((1 << SLICE_BITS) - 1)
}

/// The age of a timestamp. One that lies ahead, because the clock was set back, is old as well.
fn age(then: Nanos, now: Nanos) -> Duration {
    now.since(then).max(then.since(now))
}

impl Cursor {
    /// The cursor of a disk that was never scrubbed.
    pub fn new(now: Nanos) -> Cursor {
        Cursor {
            position: 0,
            created_at: now,
            entered_at: now,
            verified: vec![None; SLICES.into()],
            run: None,
            found: 0,
            unrepaired: Vec::new(),
        }
    }

    /// Whether a stored cursor can be used.
    pub fn is_valid(&self) -> bool {
        self.verified.len() == usize::from(SLICES)
    }

    /// Follows the leader's latest request for this disk. Returns whether that begins a new pass.
    pub fn follow(&mut self, request: Option<Version>, now: Nanos) -> bool {
        if request == self.run.map(|run| run.request) {
            return false;
        }
        self.run = request.map(|request| ScrubRun {
            request,
            started_at: now,
            updated_at: now,
            slices_left: SLICES,
            chunks: 0,
            bytes: 0,
            found: 0,
        });
        if self.run.is_some() {
            self.position = *orders_of(slice_of(self.position)).start();
        }
        self.run.is_some()
    }

    /// The orders that are to be verified now.
    pub fn due(&self, now: Nanos, interval: Duration) -> Option<RangeInclusive<u64>> {
        let slice = slice_of(self.position);
        let slices = usize::from(SLICES);
        let requested = self.run.map_or(0, |run| usize::from(run.slices_left));
        let is_urgent = |slice: &usize| self.age_of(*slice, now) >= interval * URGENT_TENTHS / 10;
        let urgent = (slice..slices).take_while(is_urgent).count();
        let slot = interval * ROUND_TENTHS / 10 / u32::from(SLICES);
        let is_begun = self.position != *orders_of(slice).start();
        let regular = usize::from(is_begun || age(self.entered_at, now) >= slot);
        let count = requested.max(urgent).max(regular).min(slices - slice);
        (count > 0).then(|| self.position..=*orders_of(slice + count - 1).end())
    }

    /// Notes that a step, begun at `begun`, has verified everything up to the order `last`.
    pub fn advance(&mut self, last: u64, begun: Nanos) {
        for slice in slice_of(self.position)..=slice_of(last) {
            let orders = orders_of(slice);
            if *orders.start() >= self.position {
                self.entered_at = begun;
            }
            if *orders.end() <= last {
                self.verified[slice] = Some(self.entered_at);
                if let Some(run) = &mut self.run {
                    run.slices_left = run.slices_left.saturating_sub(1);
                }
            }
        }
        self.position = last.wrapping_add(1);
    }

    /// Counts a step's work, whether it has succeeded or not. This comes before [`Cursor::advance`].
    pub fn count(&mut self, tally: Tally, now: Nanos) {
        self.found += tally.found;
        if let Some(run) = self.run.as_mut().filter(|run| run.slices_left > 0) {
            run.chunks += tally.chunks;
            run.bytes += tally.bytes;
            run.found += tally.found;
            run.updated_at = now;
        }
    }

    /// Whether a requested pass is in progress.
    pub fn is_running(&self) -> bool {
        self.run.is_some_and(|run| run.slices_left > 0)
    }

    /// The cursor's part of a report.
    pub fn report(&self, now: Nanos, interval: Duration) -> ScrubReport {
        let slices = 0..self.verified.len();
        ScrubReport {
            verified_since: self.verified.iter().copied().min().flatten(),
            slices_verified: self.verified.iter().flatten().count() as u16,
            is_overdue: slices.map(|slice| self.age_of(slice, now)).max() > Some(interval),
            run: self.run,
            found: self.found,
            ..ScrubReport::default()
        }
    }

    fn age_of(&self, slice: usize, now: Nanos) -> Duration {
        age(self.verified[slice].unwrap_or(self.created_at), now)
    }
}

/// The work of one step.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// Chunks verified.
    pub chunks: u64,
    /// Bytes read.
    pub bytes: u64,
    /// Bad replicas found.
    pub found: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::codec;

    const INTERVAL: Duration = Duration::from_secs(14 * 24 * 3600);
    const DAY: i64 = 24 * 60;

    fn minute(count: i64) -> Nanos {
        Nanos::from_parts(1_000_000_000 + 60 * count, 0)
    }

    /// Verifies at most a third of a slice, as a disk with much data does in a minute. Returns whether anything was due.
    fn step(cursor: &mut Cursor, now: Nanos) -> bool {
        let Some(due) = cursor.due(now, INTERVAL) else {
            return false;
        };
        let last = due.start().saturating_add((1 << SLICE_BITS) / 3);
        cursor.advance(last.min(*due.end()), now);
        true
    }

    #[test]
    fn everything_is_verified_within_the_interval_at_an_even_pace() {
        let mut cursor = Cursor::new(minute(0));
        for day in 0..60 {
            let minutes = day * DAY..(day + 1) * DAY;
            let steps = minutes.filter(|at| step(&mut cursor, minute(*at))).count();
            assert!((60..=72).contains(&steps), "{steps} steps on day {day}");
            let now = minute((day + 1) * DAY);
            let report = cursor.report(now, INTERVAL);
            assert!(!report.is_overdue, "day {day}");
            assert_eq!(report.verified_since.is_some(), day >= 11, "day {day}");
        }
    }

    #[test]
    fn it_catches_up_after_downtime_and_after_the_clock_was_set_back() {
        for resumed in [40 * DAY, -40 * DAY] {
            let mut cursor = Cursor::new(minute(0));
            for at in 0..5 * DAY {
                step(&mut cursor, minute(at));
            }
            assert!(cursor.report(minute(resumed), INTERVAL).is_overdue);
            for at in resumed..resumed + DAY {
                step(&mut cursor, minute(at));
            }
            let report = cursor.report(minute(resumed + DAY), INTERVAL);
            assert!(!report.is_overdue && report.verified_since >= Some(minute(resumed)));
        }
    }

    #[test]
    fn a_request_verifies_everything_anew_from_where_the_cursor_is() {
        let mut cursor = Cursor::new(minute(0));
        assert!(cursor.follow(Some(Version(7)), minute(1)));
        for at in 1..101 {
            assert!(step(&mut cursor, minute(at)));
        }
        let slice = slice_of(cursor.position);
        assert!(!cursor.follow(Some(Version(7)), minute(101)));
        // A restored cluster may have an older request.
        assert!(cursor.follow(Some(Version(5)), minute(101)));
        assert_eq!(cursor.position, *orders_of(slice).start());
        let mut at = 101;
        while cursor.is_running() {
            assert!(step(&mut cursor, minute(at)));
            at += 1;
        }
        let report = cursor.report(minute(at), INTERVAL);
        assert_eq!(report.verified_since, Some(minute(101)));
        assert_eq!(cursor.due(minute(at), INTERVAL), None);
        cursor.follow(Some(Version(9)), minute(at));
        assert!(!cursor.follow(None, minute(at)));
        assert_eq!(cursor.due(minute(at), INTERVAL), None, "it was withdrawn");
    }

    #[test]
    fn golden_bytes() {
        let mut cursor = Cursor::new(Nanos(1));
        cursor.follow(Some(Version(2)), Nanos(3));
        let tally = Tally {
            chunks: 4,
            bytes: 5,
            found: 6,
        };
        cursor.count(tally, Nanos(7));
        (cursor.position, cursor.verified) = (8, vec![None, Some(Nanos(9))]);
        cursor.unrepaired = vec![(PoolId(10), ChunkId(11))];
        let expected = [
            8, 2, 2, 2, 0, 1, 18, 1, 2, 6, 14, 251, 0, 1, 4, 5, 6, 6, 1, 10, 11,
        ];
        assert_eq!(codec::encode(&cursor), expected);
        assert!(!cursor.is_valid());
    }
}
