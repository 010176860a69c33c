//! Limits the rate of large transfers of the cluster map.
//!
//! If hundreds of peers fetched megabytes at once, all would time out and start over, and Raft would starve.

use quarry_common::ids::Epoch;
use quarry_common::machine::Machine;
use quarry_common::map::diff::{MapQuery, Scope};
use quarry_common::{Code, Error, Result};
use std::time::{Duration, Instant};

/// Shorter pages are not limited.
const LARGE_LEN: usize = 128 << 10;

/// Bytes per second and core, for up to `CORES_MAX` cores.
const RATE: f64 = 10e6;
const CORES_MAX: usize = 32;

/// How far transfers may be ahead of the rate.
const BURST: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct MapThrottle {
    /// When the pages so far would end at the rate.
    busy_until: Option<Instant>,
    /// The newest epoch whose difference was large. That of an older epoch is no smaller.
    large_since: Epoch,
}

impl MapThrottle {
    /// Refuses to begin a large transfer while the others are ahead of the rate. One that has begun may finish.
    pub(super) fn admit(&self, query: &MapQuery, now: Instant) -> Result<()> {
        let is_large =
            query.since <= self.large_since && !matches!(query.scope, Scope::Chunks { .. });
        let is_busy = self.busy_until.is_some_and(|until| until > now + BURST);
        if is_large && is_busy && query.from.is_none() {
            let text = "the leader is sending the cluster map to many others";
            return Err(Error::new(Code::Overloaded, text));
        }
        Ok(())
    }

    /// Accounts for a page of `len` bytes.
    pub(super) fn charge(&mut self, query: &MapQuery, len: usize, now: Instant) {
        if len >= LARGE_LEN {
            let rate = RATE * Machine::current().cores.min(CORES_MAX) as f64;
            let from = self.busy_until.map_or(now, |until| until.max(now));
            self.busy_until = Some(from + Duration::from_secs_f64(len as f64 / rate));
            self.large_since = self.large_since.max(query.since);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_start_of_a_large_transfer_waits() {
        let (mut throttle, now) = (MapThrottle::default(), Instant::now());
        let mut old = MapQuery::new(Epoch(5), Scope::Whole);
        throttle.charge(&old, 500_000_000, now);
        assert_eq!(
            throttle.admit(&old, now).unwrap_err().code,
            Code::Overloaded
        );
        assert_eq!(throttle.admit(&old, now + Duration::from_secs(60)), Ok(()));
        let recent = MapQuery::new(Epoch(6), Scope::Whole);
        assert_eq!(throttle.admit(&recent, now), Ok(()));
        old.from = Some(Default::default());
        assert_eq!(throttle.admit(&old, now), Ok(()));
    }
}
