//! Decides whether a disk gets batches or single requests. It performs no IO.
//!
//! A single write needs only a connection to the head of the pipeline, and works with every release. Batches therefore
//! begin only after the disk's server has answered a ping, and stop for a while when one fails.

use crate::transport::LinkInfo;
use quarry_common::wire::Revision;
use std::time::{Duration, Instant};

/// Requests for a disk before its server is pinged. A command that stores one file thus opens no further connection.
const USES_BEFORE_PING: u32 = 3;

/// How long a disk gets single requests after a failure.
const PAUSE: Duration = Duration::from_secs(10);

/// The longest round trip at which batches are used. On a longer path, waiting for the batch in flight costs more than
/// batching saves, and the link is usually too slow to carry each chunk once per replica.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(10);

/// The state of the path to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The disk was needed this many times, and its server has not been pinged.
    Unknown(u32),
    /// A ping is in flight.
    Pinging,
    /// The server has answered, but is too far away or too old so far.
    Reachable,
    /// The disk gets batches.
    Ready,
    /// A ping or a batch has failed. The next ping is due at this time.
    Paused(Instant),
}

/// How to send a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// In a batch.
    Batch,
    /// As a single request.
    Single,
    /// As a single request. The caller must also ping the server, and report the outcome.
    SingleAndPing,
}

impl Readiness {
    /// Routes a request. `link` is consulted only until the disk is ready.
    pub fn route(&mut self, now: Instant, link: impl FnOnce() -> Option<LinkInfo>) -> Route {
        let suits =
            |link: LinkInfo| link.revision >= Revision::V2 && link.round_trip <= ROUND_TRIP_MAX;
        let (next, route) = match *self {
            Readiness::Ready => (Readiness::Ready, Route::Batch),
            Readiness::Pinging => (Readiness::Pinging, Route::Single),
            Readiness::Unknown(uses) if uses < USES_BEFORE_PING => {
                (Readiness::Unknown(uses + 1), Route::Single)
            }
            Readiness::Paused(until) if now < until => (*self, Route::Single),
            Readiness::Unknown(_) | Readiness::Paused(_) => {
                (Readiness::Pinging, Route::SingleAndPing)
            }
            Readiness::Reachable => match link().map(suits) {
                Some(true) => (Readiness::Ready, Route::Batch),
                // The first samples of a busy machine overstate the round trip, so keep checking.
                Some(false) => (Readiness::Reachable, Route::Single),
                None => (Readiness::Paused(now + PAUSE), Route::Single),
            },
        };
        *self = next;
        route
    }

    /// Records that the server answered a ping.
    pub fn handle_pong(&mut self) {
        *self = Readiness::Reachable;
    }

    /// Records that a ping or a batch failed.
    pub fn handle_failure(&mut self, now: Instant) {
        *self = Readiness::Paused(now + PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(revision: Revision, round_trip: Duration) -> impl FnOnce() -> Option<LinkInfo> {
        move || {
            Some(LinkInfo {
                revision,
                round_trip,
            })
        }
    }

    fn near() -> Option<LinkInfo> {
        link(Revision::V2, ROUND_TRIP_MAX)()
    }

    #[test]
    fn batches_begin_after_one_ping_and_pause_after_a_failure() {
        let (mut readiness, now) = (Readiness::Unknown(0), Instant::now());
        for _ in 0..USES_BEFORE_PING {
            assert_eq!(readiness.route(now, near), Route::Single);
        }
        assert_eq!(readiness.route(now, near), Route::SingleAndPing);
        assert_eq!(readiness.route(now, near), Route::Single);
        readiness.handle_pong();
        assert_eq!(readiness.route(now, near), Route::Batch);
        readiness.handle_failure(now);
        assert_eq!(readiness.route(now + PAUSE / 2, near), Route::Single);
        assert_eq!(readiness.route(now + PAUSE, near), Route::SingleAndPing);
    }

    #[test]
    fn a_server_that_is_old_or_far_away_gets_single_requests() {
        let (mut readiness, now) = (Readiness::Reachable, Instant::now());
        let old = link(Revision::V1, Duration::ZERO);
        assert_eq!(readiness.route(now, old), Route::Single);
        let far = link(Revision::V2, 2 * ROUND_TRIP_MAX);
        assert_eq!(readiness.route(now, far), Route::Single);
        assert_eq!(readiness.route(now, near), Route::Batch);
    }

    #[test]
    fn a_lost_connection_is_pinged_again_later() {
        let (mut readiness, now) = (Readiness::Reachable, Instant::now());
        assert_eq!(readiness.route(now, || None), Route::Single);
        assert_eq!(readiness.route(now + PAUSE, near), Route::SingleAndPing);
    }
}
