//! Chooses the head of each pipeline: around links that have failed, and evenly otherwise. There is no IO here.
//!
//! A pipeline follows the ring of its members from the head on, so it leaves out the link that leads back to the head.
//! Some head therefore avoids any one link, unless two members are all there are. A head that cannot reach the next
//! member sends the other way round by itself.

use quarry_common::ids::ServerId;
use quarry_common::wire::meta::faults::Component;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How long a failure counts. Finding it again delays a write by a few seconds.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// How long a slow path counts. It is long, because a client whose own link is narrow finds every path slow in turn.
const SLOW_FOR: Duration = Duration::from_secs(600);

/// The sending dataserver, or `None` for this client, and the receiving one.
pub type Link = (Option<ServerId>, ServerId);

/// Recent link failures and refused heads.
#[derive(Default)]
pub struct Routes {
    failed_at: HashMap<Link, Instant>,
    /// When a link last failed in a pipeline with each head. That shows whether the head sends the other way round.
    head_failed_at: HashMap<ServerId, Instant>,
    /// When the leader first and last named each part as slow or failing.
    blamed: HashMap<Component, (Instant, Instant)>,
    /// When this client's path to each dataserver was found to be slow.
    slow_at: HashMap<ServerId, Instant>,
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

    /// Records that a link carried no reply, in a pipeline that started at `head`.
    pub fn handle_failure(&mut self, head: Option<ServerId>, link: Link, now: Instant) {
        self.failed_at.retain(|_, at| is_recent(*at, now));
        self.failed_at.insert(link, now);
        self.head_failed_at.retain(|_, at| is_recent(*at, now));
        self.head_failed_at.extend(head.map(|head| (head, now)));
    }

    fn failure(&self, link: Link, now: Instant) -> Option<Instant> {
        let at = self.failed_at.get(&link).copied();
        at.filter(|at| is_recent(*at, now))
    }

    /// Whether a head can be expected to send backward, because its link to the next member is broken.
    fn goes_backward(&self, ring: &[ServerId], head: usize, now: Instant) -> bool {
        let (from, to) = (ring[head], ring[(head + 1) % ring.len()]);
        let blamed = self.blamed.get(&Component::Link(from, to));
        ring.len() > 2
            && (self.failure((Some(from), to), now).is_some()
                || blamed.is_some_and(|(_, last)| is_recent(*last, now)))
    }

    fn is_slow(&self, server: ServerId, now: Instant) -> bool {
        (self.slow_at.get(&server)).is_some_and(|at| now.saturating_duration_since(*at) < SLOW_FOR)
    }

    /// Records that the path to the head of a pipeline is slow. Returns whether the write should start again at another
    /// member, which it does unless that was known when it `began`.
    pub fn handle_slow_head(
        &mut self,
        pipeline: &[ServerId],
        began: Instant,
        now: Instant,
    ) -> bool {
        let Some((head, others)) = pipeline.split_first() else {
            return false;
        };
        let was_known = self.is_slow(*head, now) && self.slow_at[head] <= began;
        if !self.is_slow(*head, now) {
            self.slow_at.insert(*head, now);
        }
        !was_known && others.iter().any(|other| !self.is_slow(*other, now))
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
        let failure = |link: Link| self.failure(link, now);
        let rank = |head: &usize| {
            let is_backward = self.goes_backward(ring, *head, now);
            let backward: Vec<ServerId>;
            let (order, start) = if is_backward {
                backward = ring.iter().rev().copied().collect();
                (&backward[..], ring.len() - 1 - *head)
            } else {
                (ring, *head)
            };
            let links = links(order, start);
            // A link that fails in one direction often fails in the other too.
            let reversed = links
                .clone()
                .filter_map(|(from, to)| failure((Some(to), from?)));
            // A head of an earlier release never goes backward, so its own attempts count too.
            let attempt = self.head_failed_at.get(&ring[*head]).copied();
            let attempt = attempt.filter(|at| is_backward && is_recent(*at, now));
            let failed = links.filter_map(failure).max();
            (
                failed.max(attempt),
                failed,
                self.blamed_parts(order, start, now),
                is_backward,
                reversed.max(),
                self.is_slow(ring[*head], now),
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
            routes.handle_failure(None, (from.map(ServerId), ServerId(to)), now);
            assert_eq!(routes.head(&ring, now, |at| at), expected);
            assert_eq!(routes.head(&ring, now + REMEMBERED_FOR, |at| at), 0);
            routes.handle_refusal(now);
            assert_eq!(routes.head(&ring, now, |at| at), 0);
        }
    }

    #[test]
    fn a_client_beside_a_broken_link_settles_on_the_only_head_that_works() {
        let ring @ [own, cut_off, third] = [0, 1, 2].map(ServerId);
        for first in 0..3 {
            let (mut routes, mut now, mut heads) = (Routes::default(), Instant::now(), Vec::new());
            for _ in 0..8 {
                let head = ring[routes.head(&ring, now, |at| (at + 3 - first) % 3)];
                now += Duration::from_secs(1);
                let has_found_out = heads.iter().any(|earlier| *earlier != cut_off);
                if head == cut_off {
                    routes.handle_failure(Some(head), (None, cut_off), now);
                } else if head == third || !has_found_out {
                    routes.handle_failure(Some(head), (Some(own), cut_off), now);
                }
                heads.push(head);
            }
            assert_eq!(heads[2..], [own; 6], "{heads:?}");
        }
    }

    #[test]
    fn a_write_leaves_a_slow_path_only_for_one_that_may_be_faster() {
        let (mut ring, mut routes) = ([0, 1, 2].map(ServerId), Routes::default());
        let mut now = Instant::now();
        for moves in [true, true, false, false] {
            assert_eq!(routes.head(&ring, now, |at| at), 0);
            let began = now;
            now += Duration::from_secs(3);
            assert_eq!(routes.handle_slow_head(&ring, began, now), moves);
            assert_eq!(routes.head(&ring, now, |at| at), usize::from(moves));
            ring.rotate_left(1);
        }
    }

    #[test]
    fn retries_take_every_head_in_turn() {
        let (ring, start, mut routes) =
            ([0, 1, 2].map(ServerId), Instant::now(), Routes::default());
        for attempt in 0..9 {
            let now = start + Duration::from_secs(attempt as u64);
            assert_eq!(routes.head(&ring, now, |at| at), attempt % 3);
            routes.handle_failure(Some(ring[attempt % 3]), (None, ring[attempt % 3]), now);
        }
    }
}
