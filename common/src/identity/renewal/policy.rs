//! The decisions of renewal, without IO: when to ask for a certificate, and what to do about the identity in a file.

use crate::identity::Credential;
use crate::retry::Backoff;
use std::cmp::Ordering;
use std::time::{Duration, Instant, SystemTime};

/// The delays between attempts that leave the certificate due.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// How often a certificate that is not due is offered for renewal anyway, because this machine's clock may be behind.
const ASK_ANYWAY: Duration = Duration::from_secs(3600);

/// How the identity in a file relates to the one in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stored {
    /// The stored identity is the one in use.
    Same,
    /// The stored identity has the same key and expires earlier, so the file needs an update.
    Older,
    /// Another process has renewed the stored identity.
    Renewed,
    /// The stored identity has a new key, and can replace the one in use.
    Reissued,
    /// The stored identity must be neither used nor overwritten.
    Unrelated,
}

impl Stored {
    /// Compares two certificates of the same CA.
    pub(super) fn of(stored: &Credential, current: &Credential, now: SystemTime) -> Stored {
        if stored.name != current.name {
            return Stored::Unrelated;
        }
        if stored.hash == current.hash {
            return match stored.not_after.cmp(&current.not_after) {
                Ordering::Less => Stored::Older,
                Ordering::Equal => Stored::Same,
                Ordering::Greater => Stored::Renewed,
            };
        }
        let is_valid = (stored.not_before..=stored.not_after).contains(&now);
        let is_newer = (stored.issued, stored.not_after) > (current.issued, current.not_after);
        if is_valid && (is_newer || now > current.not_after) {
            Stored::Reissued
        } else {
            Stored::Unrelated
        }
    }
}

/// Decides when to ask for a renewal. Pauses run on the monotonic clock, so no wall clock can cause a busy loop.
#[derive(Debug)]
pub(super) struct Schedule {
    asked_at: Instant,
    pause: Duration,
    backoff: Backoff,
}

impl Schedule {
    pub(super) fn new(now: Instant) -> Schedule {
        Schedule {
            asked_at: now,
            pause: Duration::ZERO,
            backoff: RETRY,
        }
    }

    /// Whether to ask now. `is_due` is this machine's opinion.
    pub(super) fn should_ask(&self, is_due: bool, now: Instant) -> bool {
        let pause = if is_due { self.pause } else { ASK_ANYWAY };
        now.saturating_duration_since(self.asked_at) >= pause
    }

    /// Notes an attempt, whatever its result, or a new identity. `is_due` describes the certificate afterwards.
    pub(super) fn handle_attempt(&mut self, is_due: bool, now: Instant) {
        if is_due {
            (self.asked_at, self.pause) = (now, self.backoff.next_delay())
        } else {
            *self = Schedule::new(now)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{Authority, PeerName};
    use crate::ids::ClusterId;
    use std::time::UNIX_EPOCH;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn day(number: u32) -> SystemTime {
        UNIX_EPOCH + (20_000 + number) * DAY
    }

    #[test]
    fn a_stored_identity_is_used_only_if_it_is_better() {
        let authority = Authority::create(ClusterId([1; 16]), day(0)).unwrap();
        let issue = |user, on, days: u32| {
            let name = PeerName::user(authority.cluster(), user).unwrap();
            let identity = authority.issue(&name, days * DAY, day(on)).unwrap();
            identity.credential().clone()
        };
        let current = issue("ann", 10, 90);
        let expiring = |on| Credential {
            not_after: day(on),
            ..current.clone()
        };
        for (stored, today, expected) in [
            (current.clone(), 20, Stored::Same),
            (expiring(99), 20, Stored::Older),
            (expiring(101), 20, Stored::Renewed),
            (issue("bob", 15, 90), 20, Stored::Unrelated),
            (issue("ann", 15, 10), 20, Stored::Reissued),
            (issue("ann", 15, 1), 20, Stored::Unrelated),
            (issue("ann", 25, 90), 20, Stored::Unrelated),
            (issue("ann", 5, 365), 20, Stored::Unrelated),
            (issue("ann", 5, 365), 101, Stored::Reissued),
        ] {
            let found = Stored::of(&stored, &current, day(today));
            assert_eq!(found, expected, "{stored:?} on day {today}");
        }
    }

    fn attempts_in_two_hours(is_due: bool) -> usize {
        let start = Instant::now();
        let mut schedule = Schedule::new(start);
        let ticks = (0..=7200).map(|second| start + Duration::from_secs(second));
        let attempts = ticks.filter(|now| {
            let asks = schedule.should_ask(is_due, *now);
            if asks {
                schedule.handle_attempt(is_due, *now);
            }
            asks
        });
        attempts.count()
    }

    #[test]
    fn a_clock_that_is_ahead_asks_once_a_minute_and_one_that_is_behind_once_an_hour() {
        assert_eq!(attempts_in_two_hours(true), 125);
        assert_eq!(attempts_in_two_hours(false), 2);
    }

    #[test]
    fn a_renewal_ends_the_backoff() {
        let now = Instant::now();
        let mut schedule = Schedule::new(now);
        schedule.handle_attempt(true, now);
        assert!(!schedule.should_ask(true, now));
        schedule.handle_attempt(false, now);
        assert!(schedule.should_ask(true, now));
    }
}
