//! Chooses the head of each pipeline: around links that have failed, and evenly otherwise. There is no IO here.
//!
//! A pipeline follows the ring of its members from the head on, so it leaves out the link that leads back to the head.
//! Some head therefore avoids any one link, unless two members are all there are.

use quarry_common::ids::ServerId;
use quarry_common::wire::meta::faults::Component;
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
    /// When the leader first and last named each part as slow or failing.
    blamed: HashMap<Component, (Instant, Instant)>,
    /// When a dataserver last insisted on the order of the map, as releases before 0.5.0 do.
    refused_at: Option<Instant>,
}

fn is_recent(at: Instant, now: Instant) -> bool {
    now.saturating_duration_since(at) < REMEMBERED_FOR
}

/// The links of the pipeline that starts at position `head`.
fn links(ring: &[ServerId], head: usize) -> impl Iterator<Item = Link> + Clone {
    let server = move |hop: usize| ring[(head + hop) % ring.len()];
    (0..ring.len()).map(move |hop| (hop.checked_sub(1).map(server), server(hop)))
}

/// The dataservers of that pipeline, and the links between them.
fn parts(ring: &[ServerId], head: usize) -> impl Iterator<Item = Component> {
    let between = links(ring, head).filter_map(|(from, to)| Some(Component::Link(from?, to)));
    between.chain(ring.iter().copied().map(Component::Dataserver))
}

impl Routes {
    /// Records the parts that the leader's probes blame.
    pub fn handle_advice(&mut self, parts: &[Component], now: Instant) {
        self.blamed.retain(|_, (_, last)| is_recent(*last, now));
        for part in parts {
            self.blamed.entry(*part).or_insert((now, now)).1 = now;
        }
    }

    /// Whether a part of a pipeline has been blamed that was not when it `began`.
    pub fn is_blamed_since(&self, pipeline: &[ServerId], began: Instant) -> bool {
        parts(pipeline, 0).any(|part| {
            self.blamed
                .get(&part)
                .is_some_and(|(first, _)| *first > began)
        })
    }

    fn blamed_parts(&self, ring: &[ServerId], head: usize, now: Instant) -> usize {
        let blamed = parts(ring, head).filter_map(|part| self.blamed.get(&part));
        blamed.filter(|(_, last)| is_recent(*last, now)).count()
    }

    /// Whether every pipeline along a ring has a blamed part.
    pub fn is_blocked(&self, ring: impl FnOnce() -> Vec<ServerId>, now: Instant) -> bool {
        let ring = (!self.blamed.is_empty()).then(ring);
        ring.is_some_and(|ring| (0..ring.len()).all(|head| self.blamed_parts(&ring, head, now) > 0))
    }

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
            let links = links(ring, *head);
            // A link that fails in one direction often fails in the other too.
            let reversed = links
                .clone()
                .filter_map(|(from, to)| failure((Some(to), from?)));
            (
                links.filter_map(failure).max(),
                self.blamed_parts(ring, *head, now),
                reversed.max(),
                cost(*head),
            )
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
