//! The failure detector's task. It waits neither for the planner nor for the log, so they cannot delay it.

use crate::serve::cluster::ClusterService;
use crate::shards::link::join_all;
use quarry_common::identity::PeerName;
use quarry_common::ids::ServerId;
use quarry_common::wire::data::DataRequest;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The interval between checks: a fraction of the second after which silence matters.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(100);

/// A check that is later than this means that the process was stalled.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// The ping timeout. A healthy dataserver answers in a millisecond or two, and this one has already been silent for a
/// second.
const PING_WITHIN: Duration = Duration::from_millis(500);

/// How many other dataservers are pinged beside a suspect, and the delay from which their answers show strain.
const CONTROLS: usize = 2;
const PING_LATE_BY: Duration = Duration::from_millis(100);

/// A check that is this late shows strain too.
const CHECK_LATE_BY: Duration = Duration::from_millis(150);

/// Applies the timeouts, pings suspects, and wakes the placement loop when a disk's liveness has changed, forever.
pub(super) async fn detect_failures(service: ClusterService) {
    let mut pings = JoinSet::new();
    let mut checked_at = Instant::now();
    loop {
        let answer = tokio::select! {
            () = tokio::time::sleep(CHECK_EVERY) => None,
            // A panic ends the process.
            Some(Ok(answer)) = pings.join_next() => Some(answer),
        };
        let map = service.map();
        let mut health = service.health();
        let now = Instant::now();
        let late = (now - checked_at).saturating_sub(CHECK_EVERY);
        checked_at = now;
        if late > CHECK_LATE_BY {
            health.handle_strain(now);
        }
        if late > STALLED_AFTER {
            health.handle_standstill(late, now);
        }
        if let Some((server, answered)) = answer {
            health.handle_ping(&map, server, answered, now);
        }
        health.apply_timeouts(&map, now);
        for server in health.due_pings(now) {
            let service = service.clone();
            pings.spawn(async move { (server, may_be_alive(&service, server).await) });
        }
        if health.has_changed() {
            service.map_changed.notify_one();
        }
    }
}

/// Whether a suspect may be alive. Its silence counts only if other dataservers answer promptly at the same time.
async fn may_be_alive(service: &ClusterService, suspect: ServerId) -> bool {
    let map = service.map();
    let now = Instant::now();
    let mut others = Vec::from_iter(
        map.topology
            .servers
            .keys()
            .copied()
            .filter(|id| *id != suspect),
    );
    others.sort_by_cached_key(|id| service.health().silence(*id, now));
    let controls = Vec::from_iter(others.iter().take(CONTROLS).map(|id| ping(service, *id)));
    let name = PeerName::dataserver(service.identity.name().cluster, suspect);
    let relayed = tokio::time::timeout(PING_WITHIN, service.dial.reaches_through_relay(&name));
    let (own, controls, relayed) =
        tokio::join!(ping(service, suspect), join_all(controls), relayed);
    let mut health = service.health();
    let now = Instant::now();
    if controls.contains(&Ping::Late) {
        health.handle_strain(now);
    }
    match own {
        // Only the link is broken, and its heartbeats will soon take a relay.
        _ if relayed == Ok(true) => true,
        Ping::Prompt | Ping::Late => true,
        Ping::Refused => false,
        Ping::Silent => {
            health.is_strained(now)
                || controls.iter().filter(|one| **one == Ping::Silent).count() > controls.len() / 2
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Ping {
    Prompt,
    Late,
    Silent,
    /// The port is closed, or the process has closed the connection.
    Refused,
}

async fn ping(service: &ClusterService, server: ServerId) -> Ping {
    let Some(known) = service.map().topology.servers.get(&server).cloned() else {
        return Ping::Refused;
    };
    let name = PeerName::dataserver(service.identity.name().cluster, server);
    let ask = async {
        let peer = service.dial.get(&name, &known.address).await?;
        let due = Instant::now() + peer.connection.stats().path.min_rtt + PING_LATE_BY;
        let asked = peer.requests.call(DataRequest::ping(), 2 * PING_WITHIN);
        peer.while_alive(DataRequest::ping(), asked)
            .await
            .map(|_| Instant::now() < due)
    };
    let deadline = Instant::now() + PING_WITHIN;
    match tokio::time::timeout_at(deadline.into(), ask).await {
        Ok(Ok(true)) => Ping::Prompt,
        Ok(Ok(false)) => Ping::Late,
        // A starved leader can find several timeouts expired at once.
        Ok(Err(_)) if Instant::now() < deadline => Ping::Refused,
        _ => Ping::Silent,
    }
}
