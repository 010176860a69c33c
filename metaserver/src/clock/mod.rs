//! The cluster's time, which one wrong clock cannot change.
//!
//! `guard` decides which steps of the wall clock to follow, and `ages` measures the age of versions without a wall
//! clock. [`ClusterClock`] feeds them with this machine's clocks. See `docs/design/time.md`.

mod ages;
mod guard;

pub(crate) use guard::Poll;

use self::ages::VersionAges;
use self::guard::{Guard, Reading};
use crate::kv::{Family, KvRead};
use crate::state::keys::{self, SystemKey};
use crate::state::records::NumberRecord;
use crate::state::txn::load;
use quarry_common::Result;
use quarry_common::ids::Version;
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

/// One metaserver's view of the cluster's time. Followers maintain it too, so it is right when they are elected.
pub struct ClusterClock {
    started_at: Instant,
    state: RwLock<State>,
}

struct State {
    guard: Guard,
    ages: VersionAges,
}

impl ClusterClock {
    /// Starts at the wall clock. `last` is the newest version in the state, or zero.
    pub fn new(last: Version) -> ClusterClock {
        let state = State {
            guard: Guard::new(Nanos::now(), last.time()),
            ages: VersionAges::default(),
        };
        ClusterClock {
            started_at: Instant::now(),
            state: RwLock::new(state),
        }
    }

    /// Starts at the wall clock, for a metaserver with this state.
    pub fn open(state: &dyn KvRead) -> Result<ClusterClock> {
        let key = keys::system(SystemKey::LastVersion);
        let last: Option<NumberRecord> = load(state, Family::System, &key)?;
        Ok(ClusterClock::new(Version(last.unwrap_or_default().0)))
    }

    /// The cluster's time. It equals the wall clock unless that is wrong or has just stepped.
    pub fn now(&self) -> Nanos {
        self.read().guard.now(self.reading())
    }

    /// The later of the cluster's time and the wall clock. Capabilities expire a lifetime after it, so that dataservers
    /// accept them whether or not their clocks have stepped too.
    pub fn latest(&self) -> Nanos {
        self.now().max(Nanos::now())
    }

    /// The cluster's time without its forward steps of the last two hours. For lifetimes that a step must not cut
    /// short.
    pub fn steady(&self) -> Nanos {
        self.read().guard.steady(self.reading())
    }

    /// The time to write into the next log entry.
    pub fn entry_time(&self) -> Nanos {
        let (state, reading) = (self.read(), self.reading());
        let now = state.guard.now(reading);
        state.ages.entry_time(reading.elapsed, now)
    }

    /// All versions below the result are at least `age` old, even if versions are ahead of the cluster's time.
    pub fn version_before(&self, age: Duration) -> Version {
        let (state, reading) = (self.read(), self.reading());
        let by_clock = state.guard.steady(reading).micros();
        let by_clock = by_clock.saturating_sub(u64::try_from(age.as_micros()).unwrap_or(u64::MAX));
        Version(by_clock).max(state.ages.before(reading.elapsed, age))
    }

    /// Whether the time may be far off. Nothing is deleted because of its age until the other servers have settled that.
    pub fn is_in_doubt(&self) -> bool {
        self.read().guard.is_in_doubt()
    }

    /// Whether the time is in doubt and has not been compared with any other server's yet.
    pub(crate) fn is_unchecked(&self) -> bool {
        self.read().guard.is_unchecked()
    }

    /// Records the newest version in the state. `age_max` is the greatest age that [`ClusterClock::version_before`] is
    /// asked for.
    pub(crate) fn handle_version(&self, last: Version, level: FeatureLevel, age_max: Duration) {
        let (mut state, reading) = (self.write(), self.reading());
        let now = state.guard.now(reading);
        state.ages.record(reading.elapsed, last, age_max);
        state.ages.track_lead(reading.elapsed, now, last, level);
    }

    /// Follows small corrections of the wall clock. Returns whether to poll the other servers now.
    pub(crate) fn tick(&self) -> bool {
        self.write().guard.tick(self.reading())
    }

    /// Converts a peer's offset from the wall clock, as just measured, into an entry of a [`Poll`].
    pub(crate) fn peer_origin(&self, ahead_ms: i64) -> i64 {
        let ahead = ahead_ms.saturating_mul(1_000_000);
        self.reading().origin().saturating_add(ahead)
    }

    /// Takes the other servers' clocks into account. Returns by how many nanoseconds the cluster's time stepped.
    pub(crate) fn handle_poll(&self, poll: &Poll) -> i64 {
        self.write().guard.handle_poll(self.reading(), poll)
    }

    fn reading(&self) -> Reading {
        Reading {
            elapsed: self.started_at.elapsed(),
            wall: Nanos::now(),
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}
