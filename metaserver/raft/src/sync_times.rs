//! Tracks how long the members take to sync their logs, and derives the time that Raft's timeouts allow for that.
//!
//! openraft handles no message during a sync, so a member with a slow disk looks silent. The timeouts grow only when no
//! majority can do without such a member: a slow leader among fast followers is replaced as usual. No lease changes.

use quarry_common::sync::lock;
use serde::{Deserialize, Serialize};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The configured timeouts suffice for shorter syncs.
const NEGLIGIBLE: Duration = Duration::from_millis(100);

/// Longer syncs extend the timeouts no further.
const ALLOWED_MAX: Duration = Duration::from_secs(5);

/// The number of syncs that are remembered.
const REMEMBERED: usize = 4;

/// A disk is reported when all but one of the remembered syncs have taken this long, for [`SLOW_FOR`] on end.
const SLOW: Duration = Duration::from_millis(300);
const SLOW_FOR: Duration = Duration::from_secs(10);

/// The shortest pause before an idle log is synced only to measure it.
const PROBE_AFTER_MIN: Duration = Duration::from_secs(2);

/// One member's measurements.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SyncReport {
    /// The longest recent sync, including one in progress.
    pub(crate) longest: Duration,
    /// The typical sync, if the disk is persistently slow.
    pub(crate) slow: Option<Duration>,
}

/// The sync times of this member and of the other voters.
#[derive(Default)]
pub(crate) struct SyncTimes(Mutex<State>);

#[derive(Default)]
struct State {
    recent: [Duration; REMEMBERED],
    running_since: Option<Instant>,
    slow_since: Option<Instant>,
    slow: Option<Duration>,
    /// The slowest of the other voters that this member needs for the fastest majority.
    needed: Duration,
    /// The next voter, which could take this member's place in that majority.
    spare: Option<Duration>,
}

impl State {
    fn record(&mut self, took: Duration, now: Instant) {
        self.running_since = None;
        self.recent.rotate_right(1);
        self.recent[0] = took;
        let mut sorted = self.recent;
        sorted.sort_unstable();
        let typical = sorted[1];
        self.slow_since = (typical >= SLOW).then_some(self.slow_since.unwrap_or(now));
        let persists = self.slow_since.is_some_and(|since| now - since >= SLOW_FOR);
        self.slow = persists.then_some(typical);
    }

    fn longest(&self) -> Duration {
        let running = self.running_since.map(|since| since.elapsed());
        self.recent
            .into_iter()
            .chain(running)
            .max()
            .unwrap_or_default()
    }
}

/// The time that is allowed for one sync of this length.
fn allowed(sync: Duration) -> Duration {
    if sync < NEGLIGIBLE { Duration::ZERO } else { sync.min(ALLOWED_MAX) }
}

impl SyncTimes {
    /// Runs a sync of this member's log, and records its duration.
    pub(crate) fn measure<T>(&self, sync: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        lock(&self.0).running_since = Some(began);
        let result = sync();
        lock(&self.0).record(began.elapsed(), Instant::now());
        result
    }

    /// After a slow sync, the idle time after which the disk is measured again, so that its recovery is noticed.
    pub(crate) fn probe_after(&self) -> Option<Duration> {
        let state = lock(&self.0);
        let pause = PROBE_AFTER_MIN.max(3 * allowed(state.recent[0]));
        (state.longest() >= NEGLIGIBLE).then_some(pause)
    }

    pub(crate) fn report(&self) -> SyncReport {
        let state = lock(&self.0);
        SyncReport {
            longest: state.longest(),
            slow: state.slow,
        }
    }

    /// Records the longest syncs of those among the `others` other voters that have answered.
    pub(crate) fn set_others(&self, mut answered: Vec<Duration>, others: usize) {
        answered.sort_unstable();
        let count = others.div_ceil(2);
        let mut state = lock(&self.0);
        state.spare = answered.get(count).copied();
        state.needed = answered.into_iter().take(count).max().unwrap_or_default();
    }

    /// The extension of the timeouts for contact between a leader and its followers. Two entries are in flight, each is
    /// synced by the leader and then by a follower, and a probe may come first.
    pub(crate) fn contact_slack(&self) -> Duration {
        let state = lock(&self.0);
        let own = state.longest().min(state.spare.unwrap_or(Duration::MAX));
        5 * allowed(own.max(state.needed))
    }

    /// The extension of the timeouts of an election with this member: a probe, a vote and the leader's first entry.
    pub(crate) fn election_slack(&self) -> Duration {
        let state = lock(&self.0);
        3 * allowed(state.longest().max(state.needed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_grow_only_if_every_majority_has_a_slow_disk() {
        for (own, answered, others, counted) in [
            (20, &[30, 90][..], 2, 0),
            (2_000, &[1, 1], 2, 0),
            (1, &[2_000, 1], 2, 0),
            (1, &[2_000], 2, 2_000),
            (2_000, &[1], 2, 2_000),
            (2_000, &[450, 1], 2, 450),
            (1, &[900, 900, 1, 1], 4, 0),
            (1, &[900, 700, 1], 4, 700),
            (60_000, &[], 0, 5_000),
        ] {
            let times = SyncTimes::default();
            lock(&times.0).record(Duration::from_millis(own), Instant::now());
            times.set_others(
                answered
                    .iter()
                    .copied()
                    .map(Duration::from_millis)
                    .collect(),
                others,
            );
            assert_eq!(
                times.contact_slack(),
                5 * Duration::from_millis(counted),
                "{own} {answered:?}"
            );
        }
    }

    #[test]
    fn only_a_persistently_slow_disk_is_reported_and_its_recovery_ends_the_probes() {
        let (times, mut now) = (SyncTimes::default(), Instant::now());
        let mut is_reported_after = |millis| {
            let took = Duration::from_millis(millis);
            now += took;
            lock(&times.0).record(took, now);
            times.report().slow.is_some()
        };
        for spike in [30_000, 9_000, 1, 1, 900, 900, 900, 900, 1, 1] {
            assert!(!is_reported_after(spike));
        }
        assert!((0..30).any(|_| is_reported_after(450)));
        assert!(times.probe_after().is_some());
        assert_eq!([1; 4].map(is_reported_after), [true, false, false, false]);
        assert_eq!(times.probe_after(), None);
        assert_eq!(times.election_slack(), Duration::ZERO);
    }
}
