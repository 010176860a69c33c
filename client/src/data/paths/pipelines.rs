//! The cost of a pipeline, by which a writer chooses its head.
//!
//! A pipeline follows the ring of its members from the head on, so it leaves out the link that leads back to the head.
//! Some head therefore avoids any one link, unless two members are all there are. Where none does, servers relay.

use super::Paths;
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::faults::Component;
use std::time::{Duration, Instant};

/// How long the failure of a link counts. Finding it again delays a write by a few seconds.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// How long a slow link counts. It is long, because a client whose own link is narrow finds every path slow in turn.
const SLOW_FOR: Duration = Duration::from_secs(600);

/// The sending dataserver, or `None` for this client, and the receiving one.
pub type Link = (Option<ServerId>, ServerId);

/// The cost of a pipeline, the weightiest part first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PipelineCost {
    /// The latest failure of any of its links. The oldest wins, so that retries try every head.
    failed_at: Option<Instant>,
    blamed_parts: usize,
    /// The latest failure of a link in the other direction, which often means that both have failed.
    reverse_failed_at: Option<Instant>,
    /// Whether this client's link to the head is slow or relayed.
    is_head_slow: bool,
}

fn is_recent(at: Instant, now: Instant) -> bool {
    now.saturating_duration_since(at) < REMEMBERED_FOR
}

/// The links of the pipeline that starts at position `head`.
fn links(ring: &[ServerId], head: usize) -> impl Iterator<Item = Link> {
    let server = move |hop: usize| ring[(head + hop) % ring.len()];
    (0..ring.len()).map(move |hop| (hop.checked_sub(1).map(server), server(hop)))
}

/// The dataservers of that pipeline, and the links between them.
fn parts(ring: &[ServerId], head: usize) -> impl Iterator<Item = Component> {
    let between = links(ring, head).filter_map(|(from, to)| Some(Component::Link(from?, to)));
    between.chain(ring.iter().copied().map(Component::Dataserver))
}

impl Paths {
    /// Records the parts that the leader's probes blame.
    pub fn handle_advice(&mut self, parts: &[Component], now: Instant) {
        self.blamed.retain(|_, (_, last)| is_recent(*last, now));
        for part in parts {
            self.blamed.entry(*part).or_insert((now, now)).1 = now;
        }
    }

    /// Whether a part of a pipeline has been blamed that was not when it `began`.
    pub fn is_blamed_since(&self, pipeline: &[ServerId], began: Instant) -> bool {
        let mut blamed = parts(pipeline, 0).filter_map(|part| self.blamed.get(&part));
        blamed.any(|(first, _)| *first > began)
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
    pub fn handle_link_failure(&mut self, link: Link, now: Instant) {
        self.failed_at.retain(|_, at| is_recent(*at, now));
        self.failed_at.insert(link, now);
    }

    /// When this client's link to a dataserver was found to be slow, if that still counts.
    fn slow_at(&self, server: ServerId, now: Instant) -> Option<Instant> {
        let at = self.link_to(server).slow_at;
        at.filter(|at| now.saturating_duration_since(*at) < SLOW_FOR)
    }

    /// Records that the link to the head of a pipeline is slow. Returns whether the write should start again at another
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
        let slow_at = self.slow_at(*head, now).unwrap_or(now);
        self.servers.entry(*head).or_default().slow_at = Some(slow_at);
        slow_at > began
            && others
                .iter()
                .any(|other| self.slow_at(*other, now).is_none())
    }

    /// Records that a pipeline was refused because of its head.
    pub fn handle_head_refused(&mut self, now: Instant) {
        self.head_refused_at = Some(now);
    }

    fn pipeline_cost(&self, ring: &[ServerId], head: usize, now: Instant) -> PipelineCost {
        let failed_at = |link: Link| {
            let at = self.failed_at.get(&link).copied();
            at.filter(|at| is_recent(*at, now))
        };
        let reversed = links(ring, head).filter_map(|(from, to)| Some((Some(to), from?)));
        PipelineCost {
            failed_at: links(ring, head).filter_map(failed_at).max(),
            blamed_parts: self.blamed_parts(ring, head, now),
            reverse_failed_at: reversed.filter_map(failed_at).max(),
            is_head_slow: self.link_to(ring[head]).is_relayed
                || self.slow_at(ring[head], now).is_some(),
        }
    }

    /// Returns the position in `ring` of the head with the cheapest pipeline. Among equals, the lowest `load` wins.
    pub fn head<L: Ord>(
        &self,
        ring: &[ServerId],
        now: Instant,
        load: impl Fn(usize) -> L,
    ) -> usize {
        if self.head_refused_at.is_some_and(|at| is_recent(at, now)) {
            return 0;
        }
        let rank = |head: &usize| (self.pipeline_cost(ring, *head, now), load(*head));
        (0..ring.len()).min_by_key(rank).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RING: [ServerId; 3] = [ServerId(0), ServerId(1), ServerId(2)];

    #[test]
    fn a_head_avoids_failed_links_until_they_are_forgotten() {
        let now = Instant::now();
        for (from, to, expected) in [
            (None, 0, 1),
            (Some(0), 1, 1),
            (Some(1), 2, 2),
            (Some(2), 1, 2),
        ] {
            let mut paths = Paths::default();
            paths.handle_link_failure((from.map(ServerId), ServerId(to)), now);
            assert_eq!(paths.head(&RING, now, |at| at), expected);
            assert_eq!(paths.head(&RING, now + REMEMBERED_FOR, |at| at), 0);
            paths.handle_head_refused(now);
            assert_eq!(paths.head(&RING, now, |at| at), 0);
        }
    }

    #[test]
    fn a_head_avoids_a_relayed_link() {
        let mut paths = Paths::default();
        for (is_relayed, expected) in [(true, 1), (false, 0)] {
            paths.set_relayed(RING[0], is_relayed);
            assert_eq!(paths.head(&RING, Instant::now(), |at| at), expected);
        }
    }

    #[test]
    fn a_write_leaves_a_slow_link_only_for_one_that_may_be_faster() {
        let mut ring = RING;
        let mut paths = Paths::default();
        let mut now = Instant::now();
        for moves in [true, true, false, false] {
            assert_eq!(paths.head(&ring, now, |at| at), 0);
            let began = now;
            now += Duration::from_secs(3);
            assert_eq!(paths.handle_slow_head(&ring, began, now), moves);
            assert_eq!(paths.head(&ring, now, |at| at), usize::from(moves));
            ring.rotate_left(1);
        }
    }

    #[test]
    fn retries_take_every_head_in_turn() {
        let start = Instant::now();
        let mut paths = Paths::default();
        for attempt in 0..9 {
            let now = start + Duration::from_secs(attempt as u64);
            assert_eq!(paths.head(&RING, now, |at| at), attempt % 3);
            paths.handle_link_failure((None, RING[attempt % 3]), now);
        }
    }
}
