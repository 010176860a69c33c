//! Keeps the [`ClusterClock`] in step with the other servers.

use crate::clock::{ClusterClock, Poll};
use crate::serve::{ShardService, lookup};
use quarry_common::Result;
use quarry_common::identity::{PeerName, Role};
use quarry_common::ids::Version;
use quarry_common::time::rounded;
use quarry_common::worker::Pace;
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::data_records::TopologyRecord;
use quarry_metaserver_state::format::keys::{self, MapKey, SystemKey};
use quarry_metaserver_store::Family;
use rand::seq::IteratorRandom;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// The interval between readings of the wall clock and of the newest version.
const EVERY: Duration = Duration::from_millis(500);

/// How long a poll waits for handshakes. This bounds the error of a measurement.
const POLL_WAIT: Duration = Duration::from_millis(1_500);

/// How long the poll of a new leader waits for handshakes. It is shorter because clients are waiting.
const ELECTED_POLL_WAIT: Duration = Duration::from_millis(500);

/// How many dataservers a poll asks, chosen at random.
const DATASERVERS_POLLED: usize = 7;

/// Maintains the cluster's time on a leader or a follower, forever.
pub async fn keep_time(service: Arc<ShardService>) {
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

impl ShardService {
    /// A clock for another shard in this process.
    pub(crate) fn clock_for_other_shard(&self) -> ClusterClock {
        self.clock.for_other_shard()
    }

    /// Verifies an unchecked clock before a new leader timestamps its first entry.
    pub(in crate::serve) async fn check_clock(&self) -> Result<()> {
        if self.clock.is_unchecked() {
            self.first().poll_clocks(ELECTED_POLL_WAIT).await?;
        }
        self.record_version()
    }

    pub(in crate::serve) fn last_version(&self) -> Result<Version> {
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
            let dial = self.dial.clone();
            let clock = Arc::clone(&self.clock);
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
        let cluster = self.identity.name().cluster;
        let own = self.identity.name().server_id()?;
        let others = members.into_iter().filter(|member| member.id != own);
        let metaservers =
            others.map(|member| (PeerName::metaserver(cluster, member.id), member.address));
        // Only a leader has the map in memory.
        let topology: Option<TopologyRecord> =
            load(&*self.kv, Family::Map, &keys::map(MapKey::Topology))?;
        let servers = topology.unwrap_or_default().0.servers.into_iter();
        let dataservers = servers
            .sample(&mut rand::rng(), DATASERVERS_POLLED)
            .into_iter()
            .map(|(id, server)| (PeerName::dataserver(cluster, id), server.address));
        Ok(Some(metaservers.chain(dataservers).collect()))
    }
}
