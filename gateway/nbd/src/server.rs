//! Starts and stops a gateway.

use crate::config::{Config, Listen};
use crate::connection;
use crate::exports::Volumes;
use crate::gateway::Gateway;
use crate::listener::Listener;
use crate::tls;
use quarry_client::Client;
use quarry_common::{Code, Error, Result};
use quarry_monitor::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often a gateway checks that it reaches the cluster.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// How often a gateway reads its TLS files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// How long a shutdown waits for the volumes to be flushed. By default, systemd kills a service after 90 s.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(75);

/// A running gateway. Dropping it stops it without waiting.
pub struct Server {
    gateway: Arc<Gateway>,
    address: Listen,
}

impl Server {
    /// Binds the listen address and starts to serve. All clients act as the user of `client`.
    ///
    /// An outage that exceeds the client's [deadlines](quarry_client::Options) can fail requests, so set those to years.
    ///
    /// # Errors
    /// `Configuration` for an invalid setting, unusable TLS files or an address that cannot be bound.
    #[inline(never)]
    pub fn start(client: Client, config: Config) -> BoxFuture<'static, Result<Server>> {
        // The trait object has the gateway's tasks compiled in this crate, once, instead of in each caller.
        Box::pin(Server::start_unboxed(client, config))
    }

    async fn start_unboxed(client: Client, config: Config) -> Result<Server> {
        config.check()?;
        let own = client.file().identity()?;
        let name = own.name().clone();
        let tls = config
            .tls
            .clone()
            .map(|files| tls::load(files, own))
            .transpose()?;
        let (listener, address) = Listener::bind(&config.listen).await?;
        if tls.is_none() && matches!(address, Listen::Tcp(_)) {
            tracing::warn!(
                "every program on this machine can use the files of user '{}' through {address}: on a \
                 shared machine, listen on a Unix socket",
                name.id()
            );
        }
        let volumes = Box::new(Volumes::new(client.clone(), &config));
        let gateway = Gateway::new(volumes, tls, config.write_through);
        let stop = &gateway.stop;
        stop.spawn_cancellable("nbd metrics", gateway.metrics.publish());
        stop.spawn_cancellable("nbd probe", probe(Arc::clone(&gateway), client));
        if let Some(tls) = &gateway.tls {
            stop.spawn_cancellable("nbd tls", tls.keep_current(RELOAD_INTERVAL));
        }
        let accepting = connection::accept(Arc::clone(&gateway), listener);
        stop.spawn_cancellable("nbd listener", accepting);
        Ok(Server { gateway, address })
    }

    /// Returns the address that was bound, with the port that the kernel chose for port 0 or with an absolute path.
    pub fn address(&self) -> &Listen {
        &self.address
    }

    /// Answers the requests in flight, flushes and unlocks all volumes, and closes all connections. The client stays
    /// open.
    ///
    /// # Errors
    /// `Io` if a volume could not be flushed in time.
    pub async fn shutdown(self) -> Result<()> {
        let stopped = timeout(SHUTDOWN_TIMEOUT, self.gateway.stop.stop()).await;
        if stopped.is_ok() && self.gateway.failed_closes.load(Ordering::Relaxed) == 0 {
            return Ok(());
        }
        let text = "not every volume could be flushed, so writes that clients had not flushed may be \
                    lost: restart those clients instead of reconnecting them";
        Err(Error::new(Code::Io, text))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.gateway.stop.cancel();
    }
}

async fn probe(gateway: Arc<Gateway>, client: Client) {
    loop {
        sleep(PROBE_INTERVAL).await;
        if Box::pin(client.update_map()).await.is_ok() {
            gateway.metrics.handle_reached();
        }
    }
}
