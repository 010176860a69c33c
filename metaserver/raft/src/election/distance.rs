//! Measures the round trip to the other members, and reports when it is too long for the election timeout.

use super::timer::ElectionTimer;
use crate::types::server_id;
use quarry_common::ids::ServerId;
use std::time::{Duration, Instant};

/// The interval at which connections and round trips are checked.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// The interval between warnings that the other members are too far away.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// Of the `others` other voters, the farthest one that the nearest majority includes. `None` if too few were measured.
fn farthest_needed(
    mut measured: Vec<(Duration, ServerId)>,
    others: usize,
) -> Option<(Duration, ServerId)> {
    measured.sort();
    // This metaserver completes the majority.
    measured.get(others.div_ceil(2).checked_sub(1)?).copied()
}

impl ElectionTimer {
    /// The round trip in which this metaserver reaches a majority, and the member that determines it.
    pub(super) fn quorum_round_trip(&self) -> Option<(Duration, ServerId)> {
        let others: Vec<ServerId> = {
            let metrics = self.inner.metrics();
            let metrics = metrics.borrow();
            let voters = metrics.membership_config.membership().voter_ids();
            let others = voters.filter(|id| *id != metrics.id);
            others.map(server_id).collect()
        };
        let measure = |id: &ServerId| Some((self.network.round_trip(*id)?, *id));
        farthest_needed(others.iter().filter_map(measure).collect(), others.len())
    }

    /// The cause and the remedy, if a majority is too far away for this metaserver to be elected.
    fn too_far(&self) -> Option<String> {
        let (round_trip, to) = self.quorum_round_trip()?;
        let needed = self.timing.needed_for(round_trip)?;
        let own = self.inner.metrics().borrow().id;
        Some(format!(
            "the round trip from metaserver {own} to metaserver {to} takes {} ms, which is too slow for an \
             election with election_timeout_ms = {}: set election_timeout_ms = {needed} on every metaserver \
             and restart them",
            round_trip.as_millis(),
            self.timing.election_timeout().as_millis()
        ))
    }

    /// Why no leader can be elected, if none has been heard and the reason is known.
    pub(crate) fn obstacle(&self) -> Option<String> {
        self.is_leader_silent().then(|| self.too_far())?
    }

    /// Connects to the members ahead of an election, and logs a warning while they are too far away.
    pub(super) async fn watch_distance(&self) {
        let mut warned_at: Option<Instant> = None;
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            let metrics = self.inner.metrics().borrow().clone();
            for (id, node) in metrics.membership_config.membership().nodes() {
                if *id != metrics.id {
                    self.network.introduce(server_id(*id), &node.addr);
                }
            }
            if warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY)
                && let Some(warning) = self.too_far()
            {
                tracing::warn!("{warning}");
                warned_at = Some(Instant::now());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nearest_majority_counts() {
        let farthest = |millis: &[u32], others| {
            let measured = millis.iter();
            let measured = measured.map(|ms| (Duration::from_millis((*ms).into()), ServerId(*ms)));
            farthest_needed(measured.collect(), others).map(|(_, id)| id.0)
        };
        assert_eq!(farthest(&[], 0), None);
        assert_eq!(farthest(&[900], 1), Some(900));
        assert_eq!(farthest(&[900, 1], 2), Some(1));
        assert_eq!(farthest(&[900], 2), Some(900));
        assert_eq!(farthest(&[900, 1, 500, 700], 4), Some(500));
        assert_eq!(farthest(&[1], 4), None);
    }
}
