//! Keeps the [`ClusterClock`] in step with the other servers, and warns about wrong clocks.

use crate::clock::{ClusterClock, Poll};
use crate::kv::Family;
use crate::serve::{Service, lookup};
use crate::state::data_records::TopologyRecord;
use crate::state::keys::{self, MapKey, SystemKey};
use crate::state::txn::load;
use quarry_common::Result;
use quarry_common::identity::{PeerName, Role};
use quarry_common::ids::Version;
use quarry_common::time::{Nanos, rounded};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::servers::{ServerInfo, Servers};
use quarry_common::worker::Pace;
use rand::seq::IteratorRandom;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// The interval between readings of the wall clock and of the newest version.
const EVERY: Duration = Duration::from_millis(500);

/// How long a poll waits for handshakes. This bounds the error of a measurement.
const POLL_WAIT: Duration = Duration::from_millis(1_500);

/// The same for a new leader, whose clients are waiting.
const ELECTED_POLL_WAIT: Duration = Duration::from_millis(500);

/// How many dataservers a poll asks, chosen at random.
const DATASERVERS_POLLED: usize = 7;

/// A clock that is off by more than this is reported.
const OFFSET_WARNED: Duration = Duration::from_secs(60);

/// The limit on the servers that are named in warnings about their clocks.
const WARNINGS_MAX: usize = 20;

/// Maintains the cluster's time on a leader or a follower, forever.
pub async fn keep_time(service: Arc<Service>) {
    let worker = service.workers.register("clock", Pace::Every(EVERY));
    loop {
        let round = async {
            let recorded = service.record_version();
            // Until a sole metaserver has replayed its log, it may know no dataserver and would confirm its own clock.
            let knows_peers = service.is_serving() || service.consensus.members().len() > 1;
            // The other shards share the time that shard 0 maintains.
            if service.is_first() && service.clock.tick() && knows_peers {
                service.poll_clocks(POLL_WAIT).await?;
            }
            recorded
        };
        worker.step(round).await;
        worker.tick().await;
    }
}

impl Service {
    /// Uses the clock that also dates the log entries.
    #[must_use]
    pub fn with_clock(self, clock: Arc<ClusterClock>) -> Service {
        Service { clock, ..self }
    }

    /// A clock for another shard in this process.
    pub(crate) fn clock_for_other_shard(&self) -> ClusterClock {
        self.clock.for_other_shard()
    }

    /// Checks a time that is in doubt before a new leader dates its first entry.
    pub(in crate::serve) async fn check_clock(&self) -> Result<()> {
        if self.clock.is_unchecked() {
            self.first().poll_clocks(ELECTED_POLL_WAIT).await?;
        }
        self.record_version()
    }

    fn last_version(&self) -> Result<Version> {
        lookup::number(&*self.kv, SystemKey::LastVersion).map(Version)
    }

    fn record_version(&self) -> Result<()> {
        let age_max = self.settings.doom_grace.max(self.settings.session_lease);
        self.clock
            .handle_version(self.last_version()?, self.level()?, age_max);
        Ok(())
    }

    /// Measures the clocks of the other metaservers and of some dataservers, with one handshake each.
    async fn poll_clocks(&self, wait: Duration) -> Result<()> {
        let Some(peers) = self.peers_to_poll()? else {
            return Ok(());
        };
        let mut poll = Poll {
            asked: peers.len(),
            ..Poll::default()
        };
        let mut handshakes = JoinSet::new();
        for (name, address) in peers {
            let (dial, clock) = (self.dial.clone(), Arc::clone(&self.clock));
            handshakes.spawn(tokio::time::timeout(wait, async move {
                let ahead = dial.anew(&name, &address).await.ok()?.peer_clock_ahead_ms();
                Some((name.role, ahead.map(|ahead| clock.peer_origin(ahead))))
            }));
        }
        while let Some(finished) = handshakes.join_next().await {
            let Ok(Ok(Some((role, origin)))) = finished else {
                continue;
            };
            poll.reached += 1;
            match role {
                Role::Metaserver => poll.metaservers.extend(origin),
                _ => poll.dataservers.extend(origin),
            }
        }
        let step = self.clock.handle_poll(&poll);
        if step != 0 {
            let by = rounded(Duration::from_nanos(step.unsigned_abs()));
            let direction = if step > 0 { "forward" } else { "back" };
            tracing::warn!(
                "the cluster's time moves {direction} by {by}, following most servers' clocks"
            );
        }
        Ok(())
    }

    /// `None` until this metaserver knows its Raft group.
    fn peers_to_poll(&self) -> Result<Option<Vec<(PeerName, String)>>> {
        let members = self.consensus.members();
        if members.is_empty() {
            return Ok(None);
        }
        let (cluster, own) = (
            self.identity.name().cluster,
            self.identity.name().server_id()?,
        );
        let others = members.into_iter().filter(|member| member.id != own);
        let metaservers =
            others.map(|member| (PeerName::metaserver(cluster, member.id), member.address));
        // Only a leader has the map in memory.
        let topology: Option<TopologyRecord> =
            load(&*self.kv, Family::Map, &keys::map(MapKey::Topology))?;
        let servers = topology.unwrap_or_default().0.servers.into_iter();
        let dataservers = servers
            .choose_multiple(&mut rand::rng(), DATASERVERS_POLLED)
            .into_iter()
            .map(|(id, server)| (PeerName::dataserver(cluster, id), server.address));
        Ok(Some(metaservers.chain(dataservers).collect()))
    }

    /// Warnings about wrong clocks and about their lasting effects.
    pub(in crate::serve) fn clock_warnings(&self, servers: &Servers) -> Result<Vec<String>> {
        let mut warnings = wrong_clocks(&servers.servers);
        let mut refused = self.survey.refused_certificates(&servers.servers);
        // A server that is refused for its version has its own warning.
        let incompatible = self.endpoint.incompatible_servers();
        refused.retain(|(_, error)| {
            !incompatible
                .iter()
                .any(|why| error.text.contains(why.as_str()))
        });
        warnings.extend(refused.into_iter().map(|(server, error)| {
            format!(
                "the leader cannot open new connections to {} {}, so one of them has a wrong clock or an \
                 invalid certificate: set both clocks with NTP, and see 'quarry cert status' ({error})",
                server.role, server.id
            )
        }));
        warnings.truncate(WARNINGS_MAX);
        let (last, now) = (self.last_version()?.time(), self.clock.now());
        warnings.extend(versions_ahead(last, now, servers.level));
        Ok(warnings)
    }
}

/// One warning for each server whose clock is far from the median. A tie is decided in favour of the leader.
fn wrong_clocks(servers: &[ServerInfo]) -> Vec<String> {
    let reached = servers.iter().filter(|server| server.error.is_none());
    let offsets: Vec<(&ServerInfo, i64)> = reached
        .filter_map(|server| Some((server, server.seen.as_ref()?.clock_ahead_ms?)))
        .collect();
    let mut sorted: Vec<i64> = offsets.iter().map(|(_, offset)| *offset).collect();
    if sorted.len().is_multiple_of(2) {
        sorted.push(0);
    }
    sorted.sort_unstable();
    let median = sorted[sorted.len() / 2];
    let warning = |(server, offset): (&ServerInfo, i64)| {
        let off = Duration::from_millis(offset.abs_diff(median));
        let direction = if offset > median {
            "ahead of"
        } else {
            "behind"
        };
        (off > OFFSET_WARNED).then(|| {
            format!(
                "the clock of {} {} ({}) is {} {direction} the other servers' clocks: set it with NTP",
                server.role,
                server.id,
                server.address,
                rounded(off)
            )
        })
    };
    offsets.into_iter().filter_map(warning).collect()
}

/// A warning if the newest version, whose time is `last`, is far ahead of the cluster's time.
fn versions_ahead(last: Nanos, now: Nanos, level: FeatureLevel) -> Option<String> {
    let lead = last.since(now);
    let effect = match level >= FeatureLevel::V2 {
        true => {
            "new snapshots and deletions show that date until it has come, but files get the real \
             date and space is freed; keep all clocks set with NTP"
        }
        false => {
            "new files are dated ahead too; set all clocks with NTP and run 'quarry upgrade finalize'"
        }
    };
    (lead > OFFSET_WARNED).then(|| {
        let lead = rounded(lead);
        format!("a wrong clock has left the cluster's versions {lead} ahead: {effect}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::ServerId;
    use quarry_common::version::Build;
    use quarry_common::wire::meta::servers::{Handshake, ServerRole};

    const HOUR: i64 = 3_600_000;

    /// The leader, and dataservers with these offsets from it.
    fn warnings(offsets: &[Option<i64>]) -> Vec<String> {
        let server = |(id, clock_ahead_ms): (u32, &Option<i64>)| ServerInfo {
            role: match id {
                0 => ServerRole::Metaserver,
                _ => ServerRole::Dataserver,
            },
            id: ServerId(id.max(1)),
            address: format!("host-{id}:1"),
            seen: Some(Handshake {
                build: Build::current(),
                expires_at: Nanos(0),
                renews_at: Nanos(0),
                clock_ahead_ms: *clock_ahead_ms,
            }),
            error: None,
        };
        let all = (0..).zip([&Some(0)].into_iter().chain(offsets));
        wrong_clocks(&all.map(server).collect::<Vec<_>>())
    }

    #[test]
    fn the_server_that_disagrees_with_the_majority_is_named() {
        assert!(warnings(&[Some(900), None, Some(-30_000)]).is_empty());
        for (offsets, named) in [
            (
                &[Some(0), Some(3 - 5 * HOUR), None][..],
                "dataserver 2 (host-2:1) is 5 hours behind",
            ),
            (
                &[Some(-720 * HOUR); 3],
                "metaserver 1 (host-0:1) is 30 days ahead",
            ),
            (
                &[Some(2 * HOUR)],
                "dataserver 1 (host-1:1) is 2 hours ahead",
            ),
        ] {
            let found = warnings(offsets);
            assert!(found.len() == 1 && found[0].contains(named), "{found:?}");
        }
    }

    #[test]
    fn versions_that_are_ahead_are_reported_with_the_remedy_of_their_level() {
        let at = |seconds| Nanos::from_parts(seconds, 0);
        let warning = |last, level| versions_ahead(at(last), at(1_000), level);
        assert_eq!(warning(0, FeatureLevel::V2), None);
        assert_eq!(warning(1_030, FeatureLevel::V2), None);
        let (old, new) = (FeatureLevel::V1, FeatureLevel::V2);
        assert!(warning(19_000, old).unwrap().contains("upgrade finalize"));
        assert!(warning(19_000, new).unwrap().contains("5 hours ahead"));
    }
}
