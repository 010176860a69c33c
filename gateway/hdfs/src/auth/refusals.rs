//! Reports refused logins and calls, to the gateway's log and to the cluster's audit log.

use crate::call::Call;
use crate::error::RemoteError;
use crate::gateway::Gateway;
use quarry_common::sync::lock;
use quarry_common::trace::RateLimit;
use quarry_common::wire::meta::GatewayOp;
use quarry_common::wire::meta::gateway::GatewayRefusal;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Instant;

/// Anybody who reaches the port can fail to log in, so those reports are limited.
static LOGINS: Mutex<Option<RateLimit>> = Mutex::new(None);

async fn audit(client: &quarry_client::Client, refusal: GatewayRefusal) {
    if let Err(error) = Box::pin(client.gateway_request(GatewayOp::Refused(refusal))).await {
        tracing::debug!(%error, "cannot add a refusal to the audit log");
    }
}

/// Reports a connection or an HTTP request that was not admitted.
pub(crate) fn login(gateway: &Gateway, peer: SocketAddr, reason: String) {
    let Some(suppressed) = lock(&LOGINS).get_or_insert_default().admit(Instant::now()) else {
        return;
    };
    tracing::warn!(%peer, ?reason, suppressed = (suppressed > 0).then_some(suppressed), "refused a client");
    let refusal = GatewayRefusal {
        call: "login".to_owned(),
        address: peer.ip().to_string(),
        reason,
        ..GatewayRefusal::default()
    };
    let client = gateway.client.clone();
    gateway
        .stop
        .spawn_cancellable("hdfs audit", async move { audit(&client, refusal).await });
}

/// Reports a call that lacked a permission, and starts its message as HDFS does: programs search for that text.
pub(crate) async fn denied(
    call: &Call,
    method: &str,
    path: Option<String>,
    error: &mut RemoteError,
) {
    let reason = error
        .message
        .trim_start_matches("Permission denied: ")
        .to_owned();
    let inode = path
        .as_ref()
        .map(|path| format!(", inode=\"{path}\""))
        .unwrap_or_default();
    error.message = format!("Permission denied: user={}{inode}: {reason}", call.user);
    let refusal = GatewayRefusal {
        uid: Some(call.caller.uid),
        real_user: call.caller.real_user(),
        call: method.to_owned(),
        path,
        address: call.peer.ip().to_string(),
        reason,
    };
    audit(&call.gateway.client, refusal).await;
}
