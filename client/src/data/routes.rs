//! Chooses the head of each pipeline: around links that have failed, and evenly otherwise. There is no IO here.
//!
//! A pipeline follows the ring of its members from the head on, so it leaves out the link that leads back to the head.
//! Some head therefore avoids any one link, unless two members are all there are.

use quarry_common::ids::ServerId;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How long a failure counts. Finding it again delays a write by a few seconds.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// The sending dataserver, or `None` for this client, and the receiving one.
pub type Link = (Option<ServerId>, ServerId);

/// Recent link failures and refused heads.
#[derive(Default)]
pub struct Routes {
    failed_at: HashMap<Link, Instant>,
    /// When a dataserver last insisted on the order of the map, as releases before 0.5.0 do.
    refused_at: Option<Instant>,
}

fn is_recent(at: Instant, now: Instant) -> bool {
    now.saturating_duration_since(at) < REMEMBERED_FOR
}

impl Routes {
    /// Records that a link carried no reply.
    pub fn handle_failure(&mut self, link: Link, now: Instant) {
        self.failed_at.retain(|_, at| is_recent(*at, now));
        self.failed_at.insert(link, now);
    }

    /// Records that a pipeline was refused because of its head.
    pub fn handle_refusal(&mut self, now: Instant) {
        self.refused_at = Some(now);
    }

    /// Returns the position of the head in `ring`. If every choice has a link that failed, it is the one whose failures
    /// are oldest, so that retries try all. Among equal choices, the lowest `cost` wins.
    pub fn head<C: Ord>(
        &self,
        ring: &[ServerId],
        now: Instant,
        cost: impl Fn(usize) -> C,
    ) -> usize {
        if self.refused_at.is_some_and(|at| is_recent(at, now)) {
            return 0;
        }
        let failure = |link: Link| {
            self.failed_at
                .get(&link)
                .copied()
                .filter(|at| is_recent(*at, now))
        };
        let rank = |head: &usize| {
            let server = |hop: usize| ring[(head + hop) % ring.len()];
            let links = (0..ring.len()).map(|hop| (hop.checked_sub(1).map(server), server(hop)));
            // A link that fails in one direction often fails in the other too.
            let reversed = links
                .clone()
                .filter_map(|(from, to)| failure((Some(to), from?)));
            (links.filter_map(failure).max(), reversed.max(), cost(*head))
        };
        (0..ring.len()).min_by_key(rank).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_avoids_failed_links_until_they_are_forgotten() {
        let (ring, now) = ([0, 1, 2].map(ServerId), Instant::now());
        for (from, to, expected) in [
            (None, 0, 1),
            (Some(0), 1, 1),
            (Some(1), 2, 2),
            (Some(2), 1, 2),
        ] {
            let mut routes = Routes::default();
            routes.handle_failure((from.map(ServerId), ServerId(to)), now);
            assert_eq!(routes.head(&ring, now, |at| at), expected);
            assert_eq!(routes.head(&ring, now + REMEMBERED_FOR, |at| at), 0);
            routes.handle_refusal(now);
            assert_eq!(routes.head(&ring, now, |at| at), 0);
        }
    }

    #[test]
    fn retries_take_every_head_in_turn() {
        let (ring, start, mut routes) =
            ([0, 1, 2].map(ServerId), Instant::now(), Routes::default());
        for attempt in 0..9 {
            let now = start + Duration::from_secs(attempt as u64);
            assert_eq!(routes.head(&ring, now, |at| at), attempt % 3);
            routes.handle_failure((None, ring[attempt % 3]), now);
        }
    }
}
