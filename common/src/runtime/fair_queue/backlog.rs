//! Finds the users who congest a server's queues, in bounded memory.
//!
//! A user's weight is the time that its requests have waited. Fair queues serve greedy users at equal rates, so a count
//! of requests would not tell them apart.

use crate::ids::Uid;
use crate::wire::meta::workers::{BUSIEST_USERS_MAX, RefusalCount, UserLoad, millis};
use std::cmp::Reverse;
use std::time::{Duration, Instant};

/// The users that are tracked. A further one takes over the lightest entry (the Space-Saving algorithm), so a weight is
/// too high by less than 1% of the total.
const USERS_MAX: usize = 128;

const HALF_LIFE: Duration = Duration::from_secs(10);

/// A refusal counts like a wait of this length, because its sender backs off.
const REFUSAL_WEIGHT: Duration = Duration::from_millis(500);

/// The total weight from which the queues are congested: about four requests that wait at all times.
const CONGESTED_FROM: Duration = Duration::from_secs(60);

/// Users are named for this long after a congestion or a refusal.
const NAMED_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Backlog {
    refused: u64,
    refused_at: Option<Instant>,
    congested_at: Option<Instant>,
    halved_at: Option<Instant>,
    weights: Vec<(Uid, Duration)>,
    total: Duration,
}

impl Backlog {
    pub fn add_refusal(&mut self, user: Option<Uid>, now: Instant) {
        self.refused += 1;
        self.refused_at = Some(now);
        if let Some(uid) = user {
            self.add_wait(uid, REFUSAL_WEIGHT, now);
            self.congested_at = Some(now);
        }
    }

    pub fn add_wait(&mut self, uid: Uid, wait: Duration, now: Instant) {
        self.decay(now);
        if let Some((_, weight)) = self.weights.iter_mut().find(|(user, _)| *user == uid) {
            *weight += wait;
        } else if self.weights.len() < USERS_MAX {
            self.weights.push((uid, wait));
        } else if let Some(lightest) = self.weights.iter_mut().min_by_key(|(_, weight)| *weight) {
            *lightest = (uid, lightest.1 + wait);
        }
        self.total += wait;
        if self.total >= CONGESTED_FROM {
            self.congested_at = Some(now);
        }
    }

    fn decay(&mut self, now: Instant) {
        let age = now.saturating_duration_since(*self.halved_at.get_or_insert(now));
        let halvings = (age.as_secs() / HALF_LIFE.as_secs()).min(31);
        if halvings > 0 {
            for (_, weight) in &mut self.weights {
                *weight /= 1_u32 << halvings;
            }
            self.total /= 1_u32 << halvings;
            self.halved_at = Some(now);
        }
    }

    pub fn refusals(&self, now: Instant) -> RefusalCount {
        RefusalCount {
            count: self.refused,
            last_ms_ago: self
                .refused_at
                .map(|at| millis(now.saturating_duration_since(at))),
        }
    }

    /// The heaviest users with at least 1% of the total.
    pub fn busiest(&mut self, now: Instant) -> Vec<UserLoad> {
        if self.congested_at.is_none_or(|at| now >= at + NAMED_FOR) {
            return Vec::new();
        }
        self.weights.sort_by_key(|(_, weight)| Reverse(*weight));
        let heaviest = self.weights.iter().take(BUSIEST_USERS_MAX);
        let loads = heaviest.map(|&(uid, weight)| UserLoad {
            uid,
            percent: (weight.as_nanos() * 100 / self.total.as_nanos().max(1)) as u8,
        });
        loads.filter(|load| load.percent > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(backlog: &mut Backlog, now: Instant) -> Vec<(u32, u8)> {
        let loads = backlog.busiest(now);
        loads
            .iter()
            .map(|load| (load.uid.0, load.percent))
            .collect()
    }

    #[test]
    fn the_busiest_users_are_found_among_thousands() {
        let (mut backlog, now) = (Backlog::default(), Instant::now());
        for other in 100..5_100 {
            for (uid, ms) in [(other, 20), (1, 30), (2, 50)] {
                backlog.add_wait(Uid(uid), Duration::from_millis(ms), now);
            }
        }
        assert_eq!(backlog.weights.len(), USERS_MAX);
        assert_eq!(named(&mut backlog, now), [(2, 50), (1, 30)]);
    }

    #[test]
    fn short_waits_and_old_congestion_name_no_user() {
        let (mut backlog, now) = (Backlog::default(), Instant::now());
        backlog.add_wait(Uid(1), Duration::from_secs(1), now);
        assert!(named(&mut backlog, now).is_empty());
        backlog.add_refusal(Some(Uid(1)), now);
        assert_eq!(named(&mut backlog, now), [(1, 100)]);
        let later = now + 60 * NAMED_FOR;
        assert!(named(&mut backlog, later).is_empty());
        backlog.add_refusal(Some(Uid(2)), later);
        assert_eq!(named(&mut backlog, later), [(2, 100)]);
    }
}
