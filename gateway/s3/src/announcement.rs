//! Lists this gateway and its root at the leader, where the dashboard and `quarry doctor` find them.

use crate::gateway::Gateway;
use quarry_common::wire::meta::gateway::ClientSettings;
use quarry_common::wire::meta::object::S3_PROTOCOL;
use quarry_common::wire::meta::{GatewayInfo, GatewayOp};
use quarry_common::wire::origin::host_name;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The leader forgets a gateway after ten seconds.
const INTERVAL: Duration = Duration::from_secs(3);

/// Repeats the announcement until the future is dropped.
pub(crate) async fn run(gateway: Arc<Gateway>, address: SocketAddr) {
    let own = GatewayInfo {
        protocol: S3_PROTOCOL.to_owned(),
        address: address.to_string(),
        host: host_name(),
    };
    let settings = ClientSettings {
        url: String::from_utf8_lossy(&gateway.config.root).into_owned(),
        ..ClientSettings::default()
    };
    let requests = [
        GatewayOp::Announce(own.clone()),
        GatewayOp::Publish(own, settings),
    ];
    loop {
        for request in &requests {
            if let Err(error) = gateway.client.gateway_request(request.clone()).await {
                tracing::debug!(%error, "cannot announce the gateway");
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
