//! The failure detector's task. It waits neither for the planner nor for the log, so they cannot delay it.

use crate::serve::cluster::ClusterService;
use quarry_common::codec;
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
        if late > STALLED_AFTER {
            health.handle_standstill(late, now);
        }
        if let Some((server, answered)) = answer {
            health.handle_ping(&map, server, answered, now);
        }
        health.apply_timeouts(&map, now);
        for server in health.due_pings(now) {
            let service = service.clone();
            pings.spawn(async move { (server, ping(&service, server).await) });
        }
        if health.has_changed() {
            service.map_changed.notify_one();
        }
    }
}

/// Whether a dataserver answers, even with an error.
async fn ping(service: &ClusterService, server: ServerId) -> bool {
    let map = service.map();
    let Some(known) = map.topology.servers.get(&server) else {
        return false;
    };
    let name = PeerName::dataserver(map.topology.cluster, server);
    let ask = async {
        let peer = service.dial.get(&name, &known.address).await?;
        let payload = codec::encode(&DataRequest::Ping);
        peer.requests.call(payload.into(), PING_WITHIN).await
    };
    matches!(tokio::time::timeout(PING_WITHIN, ask).await, Ok(Ok(_)))
}
