//! Starts and stops a gateway.

use crate::auth::Keys;
use crate::config::Config;
use crate::gateway::Gateway;
use crate::host::Domains;
use crate::listener::{self, tls};
use crate::memory::Memory;
use crate::request::Pipeline;
use crate::settings::SettingsCache;
use crate::turns::Turns;
use crate::{announcement, lifecycle, multipart};
use quarry_client::Client;
use quarry_common::task::Stop;
use quarry_common::wire::meta::FileKind;
use quarry_common::{Code, Error, Result};
use quarry_monitor::gateway::Metrics;
use quarry_monitor::tls::Certificate;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a shutdown waits for running requests. Clients retry those that are cut off.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// A running gateway. Dropping it stops it without waiting.
pub struct Server {
    gateway: Arc<Gateway>,
    local_address: SocketAddr,
}

impl Server {
    /// Binds the listen address and starts to serve. The user of `client` must be a gateway or an admin. Only an
    /// admin's gateway accepts the access keys of admins.
    ///
    /// # Errors
    /// `Configuration` for an invalid setting or an address that cannot be bound; `NotPermitted` for another user;
    /// `NotSupported` before feature level 2; those of any metaserver request.
    // The trait object has the gateway's tasks compiled in this crate, once, instead of in each caller.
    #[inline(never)]
    pub fn start(
        client: Client,
        config: Config,
    ) -> Pin<Box<dyn Future<Output = Result<Server>> + Send>> {
        Box::pin(Server::start_unboxed(client, config))
    }

    async fn start_unboxed(client: Client, config: Config) -> Result<Server> {
        config.check()?;
        let certificate = config.tls.clone().map(tls::load).transpose()?;
        let tls = certificate
            .as_ref()
            .map(Certificate::https_acceptor)
            .transpose()?;
        let keys = Box::pin(Keys::load(client.clone(), config.local_key.clone())).await?;
        Box::pin(check_root(&client, &config.root)).await?;
        let (socket, local_address) = listener::bind(config.listen)?;
        let gateway = Arc::new(Gateway {
            domains: Domains::new(&config.domains),
            settings: SettingsCache::default(),
            memory: Memory::new(config.limits.transfer_memory),
            turns: Turns::new(config.limits.requests),
            client,
            config,
            keys,
            metrics: Metrics::new(),
            stop: Stop::new(),
        });
        let stop = &gateway.stop;
        let shared = Arc::clone(&gateway);
        let refreshing = async move { Box::pin(shared.keys.keep_current()).await };
        stop.spawn_cancellable("s3 keys", refreshing);
        let watched = Arc::clone(&gateway);
        let publishing = gateway.metrics.publish_with(move || watched.keys.age());
        stop.spawn_cancellable("s3 metrics", publishing);
        if let Some(certificate) = &certificate {
            stop.spawn_cancellable(
                "s3 certificate",
                certificate.keep_current(tls::RELOAD_INTERVAL),
            );
        }
        let expiring = multipart::expire_uploads(Arc::clone(&gateway));
        stop.spawn_cancellable("s3 upload expiry", Box::pin(expiring));
        stop.spawn_cancellable(
            "s3 lifecycle",
            Box::pin(lifecycle::run(Arc::clone(&gateway))),
        );
        let announcing = announcement::run(Arc::clone(&gateway), local_address);
        stop.spawn_cancellable("s3 announcement", Box::pin(announcing));
        let pipeline = Arc::new(Pipeline::new(&gateway));
        let accepting = listener::accept(Arc::clone(&gateway), pipeline, socket, tls);
        stop.spawn_cancellable("s3 listener", accepting);
        Ok(Server {
            gateway,
            local_address,
        })
    }

    /// Returns the address that was bound, with the port that the kernel chose for port 0.
    pub fn local_address(&self) -> SocketAddr {
        self.local_address
    }

    /// Returns [`Server::local_address`] as an `http` or `https` URL.
    pub fn url(&self) -> String {
        match self.gateway.config.tls {
            Some(_) => format!("https://{}", self.local_address),
            None => format!("http://{}", self.local_address),
        }
    }

    /// Stops accepting requests, and waits a few seconds for the running ones. The client stays open.
    pub async fn shutdown(self) {
        let stopped = timeout(SHUTDOWN_TIMEOUT, self.gateway.stop.stop()).await;
        if stopped.is_err() {
            tracing::warn!("stopping with unanswered S3 requests");
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.gateway.stop.cancel();
    }
}

/// Catches a mistyped root, with which every bucket would seem to be missing.
async fn check_root(client: &Client, root: &[u8]) -> Result<()> {
    let problem = match client.stat(root).await {
        Ok(attr) if attr.kind == FileKind::Directory => return Ok(()),
        Ok(_) => "is not a directory: choose another one",
        Err(error) => match error.code {
            // The users of the keys may have rights that the gateway's own user lacks.
            Code::AccessDenied => return Ok(()),
            Code::NotFound => "does not exist: create it with 'quarry mkdir -p'",
            _ => return Err(error),
        },
    };
    let text = format!(
        "the root of the buckets, {}, {problem}",
        String::from_utf8_lossy(root)
    );
    Err(Error::new(Code::Configuration, text))
}
