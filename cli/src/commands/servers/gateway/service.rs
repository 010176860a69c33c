//! Runs a gateway of any protocol until a signal arrives.

use crate::context::runtime::service::{self, Stopped};
use crate::context::{Context, connect};
use crate::error::Interrupted;
use anyhow::Result;
use quarry_client::{Client, ClientFile, Options};
use quarry_monitor::{BoxFuture, Exporter};
use serde_json::Value;
use std::net::SocketAddr;
use std::time::Duration;

/// How long a stop waits for the cluster to close the session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// A gateway that has started.
pub struct Running {
    /// The address for the ready line.
    pub url: String,
    /// The ready line of `--json`.
    pub json: Value,
    /// Stops the gateway when it is awaited, within a time limit of its own.
    pub shutdown: BoxFuture<'static, quarry_common::Result<()>>,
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
            let client = connect(found, options).await?;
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
        let announced = context.print(&match context.json {
            true => format!("{}\n", running.json),
            false => format!("ready: {}\n", running.url),
        });
        if announced.is_ok() {
            stopped.await;
        }
        let shut_down = running.shutdown.await;
        match tokio::time::timeout(CLOSE_TIMEOUT, Box::pin(client.close())).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "cannot close the session"),
            Err(_) => tracing::warn!("stopping without an answer from the cluster"),
        }
        shut_down?;
        announced
    })
}
