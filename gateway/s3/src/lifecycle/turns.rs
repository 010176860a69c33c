//! Lets one gateway at a time sweep the buckets of a root.

use crate::gateway::Gateway;
use quarry_common::wire::meta::gateway::Turn;
use quarry_common::wire::meta::{GatewayOp, GatewayReply};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// How often a gateway asks for a turn, or extends its own.
const ASK_EVERY: Duration = Duration::from_secs(3);

/// The turn of a dead gateway ends after this long.
const LEASE: Duration = Duration::from_secs(10);

/// Runs `sweep` once no other is running, and none has begun both after `started_at` and within `interval`. Returns
/// `None` if another gateway has taken over meanwhile.
pub(super) async fn in_turn<T>(
    gateway: &Gateway,
    started_at: Instant,
    interval: Duration,
    sweep: impl Future<Output = T>,
) -> Option<T> {
    let holder = rand::random();
    let ask = |lease: Duration| async move {
        let turn = Turn {
            work: [b"lifecycle ".as_slice(), gateway.root()].concat(),
            holder,
            spacing_ms: started_at.elapsed().min(interval).as_millis() as u32,
            lease_ms: lease.as_millis() as u32,
        };
        let reply = gateway.client.gateway_request(GatewayOp::Turn(turn)).await;
        // An older leader grants no turns, so all gateways sweep. The sweep reports any other failure itself.
        !matches!(reply, Ok(GatewayReply::Turn(false)))
    };
    while !ask(LEASE).await {
        sleep(ASK_EVERY.min(interval)).await;
    }
    let extending = async {
        sleep(ASK_EVERY).await;
        while ask(LEASE).await {
            sleep(ASK_EVERY).await;
        }
    };
    let swept = tokio::select! {
        swept = sweep => swept,
        () = extending => return None,
    };
    ask(Duration::ZERO).await;
    Some(swept)
}
