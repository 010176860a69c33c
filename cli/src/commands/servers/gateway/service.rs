//! Runs a gateway of any protocol until a signal arrives.

use crate::context::runtime::readiness;
use crate::context::runtime::service::{self, Stopped};
use crate::context::{Context, connect};
use crate::error::Interrupted;
use anyhow::Result;
use quarry_client::{Client, ClientFile, Options};
use quarry_common::{Error, Kind};
use quarry_monitor::{BoxFuture, Exporter};
use serde_json::Value;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// How long a stop waits for the cluster to close the session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The pause between attempts to reach the cluster.
const CONNECT_PAUSE: Duration = Duration::from_secs(1);

/// A gateway that has started.
pub struct Running {
    /// The address for the ready line.
    pub url: String,
    /// The ready line of `--json`.
    pub json: Value,
    /// Stops the gateway when it is awaited, within a time limit of its own.
    pub shutdown: BoxFuture<'static, quarry_common::Result<()>>,
}

/// Connects to the cluster. Under systemd it keeps trying until the unit's start timeout, because an exit would let
/// the gateway's clients start without it.
async fn reach_cluster(found: (PathBuf, ClientFile), options: Options) -> Result<Client> {
    let is_outage = |error: &Error| error.kind() == Kind::Unavailable;
    loop {
        match connect(found.clone(), options.clone()).await {
            Err(error)
                if readiness::is_awaited() && error.downcast_ref().is_some_and(is_outage) =>
            {
                tracing::warn!("waiting for the cluster: {error}");
                tokio::time::sleep(CONNECT_PAUSE).await;
            }
            connected => return connected,
        }
    }
}

/// Connects, starts a gateway and serves until SIGTERM or Ctrl-C. Prints one line, so that a script can wait for it.
pub fn run(
    context: &Context,
    options: Options,
    metrics_listen: Option<SocketAddr>,
    start: impl AsyncFnOnce(Client) -> quarry_common::Result<Running>,
) -> Result<()> {
    let found = ClientFile::find(context.cluster.as_deref())?;
    service::run(async move |mut stopped: Stopped| {
        let _exporter = metrics_listen.map(Exporter::start).transpose()?;
        let starting = async move {
            let client = reach_cluster(found, options).await?;
            match start(client.clone()).await {
                Ok(running) => Ok((client, running)),
                Err(error) => {
                    client.close().await.ok();
                    Err(anyhow::Error::from(error))
                }
            }
        };
        let (client, running) = tokio::select! {
            started = Box::pin(starting) => started?,
            () = &mut stopped => return Err(Interrupted.into()),
        };
        readiness::announce(&if context.json {
            format!("{}\n", running.json)
        } else {
            format!("ready: {}\n", running.url)
        });
        stopped.await;
        let shut_down = running.shutdown.await;
        match tokio::time::timeout(CLOSE_TIMEOUT, Box::pin(client.close())).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "cannot close the session"),
            Err(_) => tracing::warn!("stopping without an answer from the cluster"),
        }
        Ok(shut_down?)
    })
}
