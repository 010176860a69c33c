//! Keeps periods running while versions are ahead of the cluster's time. This module reads no clock.
//!
//! Versions never go back. After a clock was ahead they advance by one per command, so they do not tell how old a
//! record is. Monotonic time does.

use super::nanos;
use quarry_common::ids::Version;
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use std::collections::VecDeque;
use std::time::Duration;

/// The limit on the samples that are kept. It makes an age too low by at most this fraction of the greatest age.
const SAMPLES_MAX: u32 = 4_096;

/// At feature level 1, versions that are less than this ahead wait for the cluster's time to catch up.
const LEAD_WAITED_OUT: Duration = Duration::from_secs(3600);

/// When versions were seen in the state, in monotonic time.
#[derive(Debug, Default)]
pub struct VersionAges {
    /// Ascending in both parts.
    samples: VecDeque<(Duration, Version)>,
    /// The origin of a clock that continues from versions that are far ahead. Set only at feature level 1.
    lead_origin: Option<i64>,
}

impl VersionAges {
    /// Records that `last` exists at `now`. Ages up to `age_max` stay known.
    pub fn record(&mut self, now: Duration, last: Version, age_max: Duration) {
        let is_new = |(at, version): &(Duration, Version)| {
            last > *version && *at + age_max / SAMPLES_MAX <= now
        };
        if self.samples.back().is_none_or(is_new) {
            self.samples.push_back((now, last));
        }
        let is_old = |(at, _): &(Duration, Version)| at.saturating_add(age_max) <= now;
        while self.samples.get(1).is_some_and(is_old) {
            self.samples.pop_front();
        }
    }

    /// All versions below the result existed `age` before `now`.
    pub fn before(&self, now: Duration, age: Duration) -> Version {
        let old = self
            .samples
            .partition_point(|(at, _)| at.saturating_add(age) <= now);
        let newest = old.checked_sub(1).map(|at| self.samples[at].1);
        newest.map_or(Version(0), |newest| Version(newest.0.saturating_add(1)))
    }

    /// Notes whether `last` is far ahead of the cluster's `time`.
    ///
    /// At feature level 1 a command's time is its version, so undelete periods end only if versions keep advancing.
    /// From level 2 on the state machine uses the entry's time instead, and versions wait.
    pub fn track_lead(&mut self, now: Duration, time: Nanos, last: Version, level: FeatureLevel) {
        let last = last.time().0;
        if level >= FeatureLevel::V2 {
            self.lead_origin = None;
        } else if last.saturating_sub(time.0) > nanos(LEAD_WAITED_OUT) {
            self.lead_origin = self.lead_origin.max(Some(last - nanos(now)));
        }
    }

    /// The time for a log entry when the cluster's time is `time`.
    pub fn entry_time(&self, now: Duration, time: Nanos) -> Nanos {
        let continued = |origin: i64| time.max(Nanos(origin.saturating_add(nanos(now))));
        self.lead_origin.map_or(time, continued)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn a_version_is_as_old_as_the_time_since_it_was_seen() {
        let mut ages = VersionAges::default();
        for (at, last) in [(0, 10), (5, 10), (10, 12), (20, 13)] {
            ages.record(seconds(at), Version(last), seconds(60));
        }
        for (age, below) in [(31, 0), (30, 11), (21, 11), (20, 13), (0, 14)] {
            assert_eq!(ages.before(seconds(30), seconds(age)), Version(below));
        }
    }

    #[test]
    fn a_long_grace_period_takes_bounded_memory() {
        let (mut ages, day) = (VersionAges::default(), 86_400);
        for at in 0..3 * day {
            ages.record(seconds(at), Version(at), seconds(day));
            assert!(ages.samples.len() <= SAMPLES_MAX as usize + 2);
        }
        let below = ages.before(seconds(3 * day), seconds(day)).0;
        assert!((2 * day - 30..=2 * day + 1).contains(&below), "{below}");
    }

    #[test]
    fn versions_that_are_far_ahead_keep_advancing_only_at_level_1() {
        let time = |seconds| Nanos::from_parts(seconds, 0);
        let version = |seconds| Version(time(seconds).micros());
        let mut ages = VersionAges::default();
        ages.track_lead(seconds(0), time(100), version(700), FeatureLevel::V1);
        assert_eq!(ages.entry_time(seconds(5), time(105)), time(105));
        for at in [0, 3] {
            ages.track_lead(seconds(at), time(100), version(90_000), FeatureLevel::V1);
        }
        assert_eq!(ages.entry_time(seconds(5), time(105)), time(90_005));
        ages.track_lead(seconds(5), time(105), version(90_005), FeatureLevel::V2);
        assert_eq!(ages.entry_time(seconds(6), time(106)), time(106));
    }
}
