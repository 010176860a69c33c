//! Estimates the metaserver's time, with which queued changes are dated. This module performs no IO and reads no clock.
//!
//! A reply with a time bounds the metaserver's clock: the time was read after the request left and before the reply
//! arrived. Within those bounds the machine's own clock is the best estimate. So a slow reply dates nothing back, and a
//! wrong clock here does no harm.

use super::state::Now;
use quarry_common::time::Nanos;
use std::ops::Range;
use std::time::Instant;

/// A time of the metaserver, and the local moment at which its clock is taken to have shown it.
#[derive(Clone, Copy, Debug)]
struct Reading {
    time: Nanos,
    at: Instant,
}

impl Reading {
    fn advanced_to(self, now: Instant) -> Nanos {
        let elapsed = i64::try_from(now.saturating_duration_since(self.at).as_nanos());
        Nanos(self.time.0.saturating_add(elapsed.unwrap_or(i64::MAX)))
    }
}

/// The bounds on the metaserver's clock.
#[derive(Debug, Default)]
pub struct Clock {
    earliest: Option<Reading>,
    latest: Option<Reading>,
}

impl Clock {
    /// Records the time in the reply to a request that was in flight during `flight`.
    pub fn handle_reply(&mut self, time: Nanos, flight: Range<Instant>) {
        let now = flight.end;
        let latest = Reading {
            time,
            at: flight.start,
        };
        // The older bounds hold as far as they agree with the new ones, since clocks drift and leaders change.
        let narrowed = |known: Option<Reading>, bound: Nanos| {
            let known = known.map_or(bound, |known| known.advanced_to(now));
            let time = known.clamp(time, latest.advanced_to(now));
            Some(Reading { time, at: now })
        };
        self.earliest = narrowed(self.earliest, time);
        self.latest = narrowed(self.latest, latest.advanced_to(now));
    }

    /// The time for a change. It is later than that of the last one, and than [`Now::last_change`].
    pub fn time(&mut self, now: Now) -> Nanos {
        let advanced = |bound: Option<Reading>| bound.map(|bound| bound.advanced_to(now.instant));
        let wall = Nanos::from(now.wall);
        let estimate = wall.min(advanced(self.latest).unwrap_or(wall));
        let earliest = advanced(self.earliest).unwrap_or(estimate);
        let after_last = Nanos(now.last_change.0.saturating_add(1));
        let time = estimate.max(earliest).max(after_last);
        self.earliest = Some(Reading {
            time,
            at: now.instant,
        });
        time
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, SystemTime};

    const SECOND: i64 = 1_000_000_000;

    /// The time of a change just after a reply that took two seconds and has the time 100.
    fn seconds_with(wall: u64, last_change: i64) -> i64 {
        let sent = Instant::now();
        let now = Now {
            instant: sent + Duration::from_secs(2),
            wall: SystemTime::UNIX_EPOCH + Duration::from_secs(wall),
            last_change: Nanos(last_change * SECOND),
        };
        let mut clock = Clock::default();
        clock.handle_reply(Nanos(100 * SECOND), sent..now.instant);
        let time = clock.time(now);
        let wall = SystemTime::UNIX_EPOCH;
        assert_eq!(clock.time(Now { wall, ..now }), time, "a step back");
        time.0 / SECOND
    }

    #[test]
    fn the_local_clock_counts_only_where_the_replies_allow_it() {
        assert_eq!(seconds_with(102, 0), 102);
        assert_eq!(seconds_with(5_000, 0), 102);
        assert_eq!(seconds_with(7, 0), 100);
        assert_eq!(seconds_with(7, 101), 101);
    }
}
