//! The cluster's time, which one wrong clock cannot change.
//!
//! `guard` decides which steps of the wall clock to follow, and `ages` measures the age of versions without a wall
//! clock. [`ClusterClock`] feeds them with this computer's clocks. See `docs/internals/metadata/time.md`.

mod ages;
mod guard;

pub(crate) use guard::Poll;

use self::ages::VersionAges;
use self::guard::{Guard, Reading};
use quarry_common::Result;
use quarry_common::ids::Version;
use quarry_common::sync::{read_lock, write_lock};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys::{self, SystemKey};
use quarry_metaserver_state::format::records::NumberRecord;
use quarry_metaserver_store::{Family, KvRead};
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};

/// One metaserver's view of the cluster's time. Followers maintain it too, so it is right when they are elected.
pub struct ClusterClock {
    started_at: Instant,
    /// Shared by the shards of a process.
    guard: Arc<RwLock<Guard>>,
    /// The ages of one shard's versions.
    ages: RwLock<VersionAges>,
}

impl ClusterClock {
    /// Starts at the wall clock. `last` is the newest version in the state, or zero.
    pub fn new(last: Version) -> ClusterClock {
        ClusterClock {
            guard: Arc::new(RwLock::new(Guard::new(Nanos::now(), last.time()))),
            started_at: Instant::now(),
            ages: RwLock::default(),
        }
    }

    /// A clock with the same time, for the versions of another shard.
    pub(crate) fn for_other_shard(&self) -> ClusterClock {
        ClusterClock {
            started_at: self.started_at,
            guard: Arc::clone(&self.guard),
            ages: RwLock::default(),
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
        read_lock(&self.guard).now(self.reading())
    }

    /// The later of the cluster's time and the wall clock. Capabilities expire a lifetime after it, so that dataservers
    /// accept them whether or not their clocks have stepped too.
    pub fn latest(&self) -> Nanos {
        self.now().max(Nanos::now())
    }

    /// The cluster's time without its forward steps of the last two hours. For lifetimes that a step must not cut
    /// short.
    pub fn steady(&self) -> Nanos {
        read_lock(&self.guard).steady(self.reading())
    }

    /// The time to write into the next log entry.
    pub fn entry_time(&self) -> Nanos {
        let (guard, ages, reading) = (
            read_lock(&self.guard),
            read_lock(&self.ages),
            self.reading(),
        );
        let now = guard.now(reading);
        ages.entry_time(reading.elapsed, now)
    }

    /// All versions below the result are at least `age` old, even if versions are ahead of the cluster's time.
    pub fn version_before(&self, age: Duration) -> Version {
        let (guard, ages, reading) = (
            read_lock(&self.guard),
            read_lock(&self.ages),
            self.reading(),
        );
        let by_clock = guard.steady(reading).micros();
        let by_clock = by_clock.saturating_sub(u64::try_from(age.as_micros()).unwrap_or(u64::MAX));
        Version(by_clock).max(ages.before(reading.elapsed, age))
    }

    /// Whether the time may be far off. Nothing is deleted because of its age until the other servers have settled that.
    pub fn is_in_doubt(&self) -> bool {
        read_lock(&self.guard).is_in_doubt()
    }

    /// Whether the time is in doubt and has not been compared with any other server's yet.
    pub(crate) fn is_unchecked(&self) -> bool {
        read_lock(&self.guard).is_unchecked()
    }

    /// Records the newest version in the state. `age_max` is the greatest age that [`ClusterClock::version_before`] is
    /// asked for.
    pub(crate) fn handle_version(&self, last: Version, level: FeatureLevel, age_max: Duration) {
        let (guard, mut ages, reading) = (
            read_lock(&self.guard),
            write_lock(&self.ages),
            self.reading(),
        );
        let now = guard.now(reading);
        ages.record(reading.elapsed, last, age_max);
        ages.track_lead(reading.elapsed, now, last, level);
    }

    /// Follows small corrections of the wall clock. Returns whether to poll the other servers now.
    pub(crate) fn tick(&self) -> bool {
        write_lock(&self.guard).tick(self.reading())
    }

    /// Converts a peer's offset from the wall clock, as just measured, into an entry of a [`Poll`].
    pub(crate) fn peer_origin(&self, ahead_ms: i64) -> i64 {
        let ahead = ahead_ms.saturating_mul(1_000_000);
        self.reading().origin().saturating_add(ahead)
    }

    /// Takes the other servers' clocks into account. Returns by how many nanoseconds the cluster's time stepped.
    pub(crate) fn handle_poll(&self, poll: &Poll) -> i64 {
        write_lock(&self.guard).handle_poll(self.reading(), poll)
    }

    fn reading(&self) -> Reading {
        Reading {
            elapsed: self.started_at.elapsed(),
            wall: Nanos::now(),
        }
    }
}

fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}
