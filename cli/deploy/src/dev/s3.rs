//! `quarry dev --s3`: an S3 gateway inside the process that runs a development cluster.

use crate::server::Stopped;
use anyhow::Result;
use quarry_client::ClientFile;
use std::net::SocketAddr;

/// Starts the gateway with the admin's rights, so that it accepts every user's keys. Returns its address, and a future
/// that stops it when awaited.
///
/// # Errors
/// The port is in use, or the cluster is below feature level 2.
#[cfg(feature = "s3")]
pub async fn start(admin: ClientFile, listen: SocketAddr) -> Result<(SocketAddr, Stopped)> {
    use anyhow::Context as _;
    use quarry_client::{Client, Options};
    use quarry_s3::{Config, Server};
    use std::time::Duration;

    // The gateway cannot finish while the metaservers are killed or paused.
    const STOP_TIMEOUT: Duration = Duration::from_secs(10);

    let client = Client::connect_with(admin, Options::default()).await?;
    let mut config = Config::default();
    config.listen = listen;
    let server = Server::start(client.clone(), config).await;
    let server = server.with_context(|| format!("cannot start --s3 {}", listen.port()))?;
    let address = server.local_address();
    let stop = Box::pin(async move {
        server.shutdown().await;
        client.close().await.ok();
    });
    let stop = async move {
        if tokio::time::timeout(STOP_TIMEOUT, stop).await.is_err() {
            tracing::warn!("the S3 gateway did not stop in time");
        }
    };
    Ok((address, Box::pin(stop)))
}

/// Fails, because this build has no gateway.
#[cfg(not(feature = "s3"))]
pub async fn start(_: ClientFile, _: SocketAddr) -> Result<(SocketAddr, Stopped)> {
    anyhow::bail!("--s3 needs a quarry that was built with the Cargo feature 's3'")
}

/// The lines of the ready message that say how to use the gateway. `command` runs `quarry` as the user `admin`.
pub fn announcement(address: SocketAddr, command: &str, admin: &str) -> String {
    format!(
        "  S3           http://{address}\n               \
         export $({command} user key add {admin})\n               \
         aws --endpoint-url http://{address} s3 mb s3://demo\n"
    )
}
