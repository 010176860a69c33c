//! Timestamps as they are stored and sent, and as users type and read them.

mod calendar;
mod format;
mod parse;
mod zone;

pub use format::{format_minute, format_second};
pub use parse::{Direction, parse_time};
pub use zone::{LOCAL_ZONE, parse_zone, zone_name};

use serde::{Deserialize, Serialize};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A timestamp: nanoseconds since 1970-01-01 UTC, negative for earlier times. The range ends in 2262.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Nanos(pub i64);

impl Nanos {
    /// The current wall-clock time. Only IO code calls this; pure code takes the time as a parameter.
    pub fn now() -> Nanos {
        Nanos::from(SystemTime::now())
    }

    /// From seconds and nanoseconds, as `stat` gives them; clamped to what fits.
    pub fn from_parts(seconds: i64, nanos: u32) -> Nanos {
        Nanos(
            seconds
                .saturating_mul(1_000_000_000)
                .saturating_add(i64::from(nanos)),
        )
    }

    /// Seconds (rounded down) and the nanoseconds after them.
    pub fn parts(self) -> (i64, u32) {
        (
            self.0.div_euclid(1_000_000_000),
            self.0.rem_euclid(1_000_000_000) as u32,
        )
    }

    /// This time as a `jiff` timestamp, for calendar arithmetic.
    pub fn timestamp(self) -> jiff::Timestamp {
        jiff::Timestamp::from_nanosecond(self.0.into()).expect("jiff covers the years 1677 to 2262")
    }

    /// Microseconds since 1970, 0 before: the unit of versions.
    pub fn micros(self) -> u64 {
        u64::try_from(self.0 / 1_000).unwrap_or(0)
    }

    /// Whole seconds since 1970, 0 before: the unit of expiry times in tokens.
    pub fn seconds(self) -> u64 {
        self.micros() / 1_000_000
    }

    /// The time that has passed since `earlier`, or zero if that is later.
    pub fn since(self, earlier: Nanos) -> Duration {
        Duration::from_nanos(u64::try_from(self.0.saturating_sub(earlier.0)).unwrap_or(0))
    }
}

impl From<Nanos> for SystemTime {
    fn from(time: Nanos) -> SystemTime {
        UNIX_EPOCH + time.since(Nanos(0)) - Nanos(0).since(time)
    }
}

/// A duration for messages, rounded to the largest unit of which it has two: `90 seconds`, `36 hours`, `30 days`.
pub fn rounded(duration: Duration) -> String {
    let seconds = duration.as_secs_f64();
    let units = [(86_400.0, "day"), (3_600.0, "hour"), (60.0, "minute")];
    // A measured duration can be slightly short of two units.
    let unit = units.into_iter().find(|(len, _)| seconds >= 1.99 * len);
    let (len, name) = unit.unwrap_or((1.0, "second"));
    let count = (seconds / len).round() as u64;
    format!("{count} {name}{}", if count == 1 { "" } else { "s" })
}

impl From<SystemTime> for Nanos {
    fn from(time: SystemTime) -> Nanos {
        let count = |d: Duration| i64::try_from(d.as_nanos()).unwrap_or(i64::MAX);
        match time.duration_since(UNIX_EPOCH) {
            Ok(after) => Nanos(count(after)),
            Err(before) => Nanos(-count(before.duration())),
        }
    }
}

/// A read updates the access time of an unchanged file only if the stored one is this old.
const RELATIME_INTERVAL: i64 = 24 * 3600 * 1_000_000_000;

/// Whether reading a file at a time changes its access time (relatime, mount(8)): not if that is newer than the last change, and
/// less than a day old.
pub fn read_counts(atime: Nanos, changed_at: Nanos, read_at: Nanos) -> bool {
    let is_old = read_at.0.saturating_sub(atime.0) >= RELATIME_INTERVAL;
    read_at > atime && (changed_at >= atime || is_old)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_times_before_1970_are_as_in_stat() {
        assert_eq!(Nanos(-1).parts(), (-1, 999_999_999));
        assert_eq!(Nanos::from_parts(-1, 999_999_999), Nanos(-1));
    }

    #[test]
    fn a_time_survives_conversion_to_system_time() {
        for time in [Nanos(-5), Nanos(0), Nanos(i64::MAX)] {
            assert_eq!(Nanos::from(SystemTime::from(time)), time);
        }
    }

    #[test]
    fn durations_are_rounded_to_a_readable_unit() {
        for (seconds, text) in [
            (1, "1 second"),
            (90, "90 seconds"),
            (7_199, "2 hours"),
            (129_600, "36 hours"),
            (2_591_998, "30 days"),
        ] {
            assert_eq!(rounded(Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn reading_counts_after_a_change_and_once_a_day() {
        const DAY: i64 = RELATIME_INTERVAL;
        for (atime, changed_at, read_at, counts) in [
            (10, 10, 11, true),
            (10, 9, 11, false),
            (10, 15, 11, true),
            (10, 15, 10, false),
            (10, 9, 10 + DAY, true),
            (10, 9, 9 + DAY, false),
            // A time that was set ahead stays.
            (DAY, 10, 20, false),
        ] {
            let found = read_counts(Nanos(atime), Nanos(changed_at), Nanos(read_at));
            assert_eq!(found, counts, "{atime} {changed_at} {read_at}");
        }
    }
}
