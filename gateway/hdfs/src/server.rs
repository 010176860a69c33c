//! Starts and stops a gateway.

use crate::auth::kerberos::Acceptor;
use crate::auth::{Signer, policy};
use crate::config::Config;
use crate::datanode;
use crate::gateway::Gateway;
use crate::listener;
use crate::namenode::{SafeMode, trash};
use crate::peers::Peers;
use crate::sasl::Protection;
use crate::users::Users;
use crate::web;
use quarry_client::Client;
use quarry_common::task::Stop;
use quarry_common::wire::meta::gateway::ClientSettings;
use quarry_common::{Code, Error, Result};
use quarry_monitor::gateway::Metrics;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::timeout;

/// How often a gateway announces itself and reloads its caches. A revocation takes this long to reach open connections.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// How long each step of a shutdown may take. Clients retry whatever is cut off at another gateway.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// A running gateway. Dropping it stops it without waiting.
pub struct Server {
    gateway: Arc<Gateway>,
    local_address: SocketAddr,
    web_url: Option<String>,
    refreshes: Stop,
}

impl Server {
    /// Binds the listen address, announces the gateway to the cluster and starts to serve. The user of `client` must be
    /// a gateway or an admin.
    ///
    /// # Errors
    /// `Configuration` for an invalid setting or an address that cannot be bound; `NotPermitted` for another user;
    /// `NotSupported` before feature level 2; those of any metaserver request.
    pub async fn start(client: Client, config: Config) -> Result<Server> {
        Server::start_boxed(client, config).await
    }

    /// The trait object has the gateway's tasks compiled in this crate, once, instead of in each caller.
    #[inline(never)]
    fn start_boxed(
        client: Client,
        config: Config,
    ) -> Pin<Box<dyn Future<Output = Result<Server>> + Send>> {
        Box::pin(Server::start_unboxed(client, config))
    }

    async fn start_unboxed(client: Client, config: Config) -> Result<Server> {
        config.check()?;
        // The racks of gateways and the locations of blocks need the whole map.
        Box::pin(client.refresh_map()).await?;
        let signer = Signer::load(client.clone()).await?;
        let users = Users::load(client.clone()).await?;
        let simple = config.simple.as_ref();
        if let Some(name) = simple.and_then(|simple| simple.fallback_user.as_ref()) {
            policy::fallback_caller(&users.directory(), name)
                .map_err(|error| Error::new(Code::Configuration, error.message))?;
        }
        let own_user = client.file().identity()?.name().id().to_owned();
        let (socket, local_address) = listener::bind(config.listen)?;
        let address = match &config.advertise {
            Some(text) => parse_advertised(text, local_address.port())?,
            None => default_advertised(&client, local_address).await,
        };
        let host = address.rsplit_once(':').map_or("", |(host, _)| host);
        let host_name = match address.parse::<SocketAddr>() {
            Ok(_) => client.host(),
            Err(_) => host,
        };
        let kerberos = config
            .kerberos
            .as_ref()
            .map(|settings| Acceptor::new(settings, host_name))
            .transpose()?;
        let web = config.web.as_ref().map(web::Listener::bind).transpose()?;
        let web_url = web.as_ref().map(|web| web.url(host));
        let settings = ClientSettings {
            principal: kerberos
                .as_ref()
                .map(|own| own.principal.to_string())
                .unwrap_or_default(),
            protection: Protection::list(&config.protection),
            url: web_url.clone().unwrap_or_default(),
        };
        let peers = Peers::join(client.clone(), address).await?;
        Box::pin(peers.announce(&settings)).await?;
        client.prefer_own_host();
        let gateway = Arc::new(Gateway {
            client,
            config,
            own_user,
            users,
            peers,
            signer,
            kerberos,
            datanode: datanode::State::default(),
            recent_leases: Default::default(),
            direct_refusals: Default::default(),
            existing_directories: Default::default(),
            safe_mode: SafeMode::default(),
            metrics: Metrics::new(),
            stop: Stop::new(),
        });
        let refreshes = gateway.stop.part();
        refreshes.spawn_cancellable("hdfs refresh", refresh(Arc::clone(&gateway), settings));
        if let Some(interval) = gateway.config.trash_interval {
            refreshes.spawn_cancellable(
                "hdfs trash",
                trash::empty_periodically(Arc::clone(&gateway), interval),
            );
        }
        if let Some(web) = web {
            gateway
                .stop
                .spawn_cancellable("webhdfs listener", web.accept(Arc::clone(&gateway)));
        }
        refreshes.spawn_cancellable("hdfs metrics", gateway.metrics.publish());
        let accepting = listener::accept(Arc::clone(&gateway), socket);
        gateway.stop.spawn_cancellable("hdfs listener", accepting);
        Ok(Server {
            gateway,
            local_address,
            web_url,
            refreshes,
        })
    }

    /// Returns the address that was bound, with the port that the kernel chose for port 0.
    pub fn local_address(&self) -> SocketAddr {
        self.local_address
    }

    /// Returns the `HOST:PORT` that clients are given for this gateway.
    pub fn advertised_address(&self) -> &str {
        self.gateway.peers.own_address()
    }

    /// Returns the `http` or `https` URL of WebHDFS, if it is on.
    pub fn web_url(&self) -> Option<&str> {
        self.web_url.as_deref()
    }

    /// Withdraws the gateway, answers the calls in flight and closes all connections. The client stays open.
    pub async fn shutdown(self) {
        self.refreshes.stop().await;
        let withdrawn = timeout(SHUTDOWN_TIMEOUT, Box::pin(self.gateway.peers.withdraw())).await;
        if !matches!(withdrawn, Ok(Ok(()))) {
            tracing::warn!("cannot withdraw the gateway: it stays listed for a few seconds");
        }
        let stopped = timeout(SHUTDOWN_TIMEOUT, self.gateway.stop.stop()).await;
        if stopped.is_err() {
            tracing::warn!("stopping with unanswered calls");
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.gateway.stop.cancel();
    }
}

async fn refresh(gateway: Arc<Gateway>, settings: ClientSettings) {
    let mut was_failing = false;
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        let (announced, users, secret, map) = tokio::join!(
            Box::pin(gateway.peers.announce(&settings)),
            Box::pin(gateway.users.reload()),
            Box::pin(gateway.signer.reload()),
            // Block locations come from the map, and a gateway that moves no data would never learn of a new one.
            Box::pin(gateway.client.refresh_map()),
        );
        let outcome = announced.and(users).and(secret).and(map);
        match (&outcome, was_failing) {
            (Err(error), false) => tracing::warn!(%error, "cannot refresh users and gateways"),
            (Ok(_), true) => tracing::info!("users and gateways are current again"),
            _ => {}
        }
        was_failing = outcome.is_err();
        if !was_failing {
            gateway.metrics.handle_reached();
        }
    }
}

/// Turns `HOST` or `HOST:PORT` into `HOST:PORT`.
fn parse_advertised(text: &str, default_port: u16) -> Result<String> {
    let text = text.trim();
    let ip = text.trim_matches(['[', ']']).parse::<IpAddr>();
    let socket = (ip.map(|ip| SocketAddr::new(ip, default_port))).or_else(|_| text.parse());
    let is_name = |host: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
        (1..=253).contains(&host.len()) && host.chars().all(is_allowed)
    };
    let address = match (socket, text.split_once(':')) {
        (Ok(socket), _) => {
            (!socket.ip().is_unspecified() && socket.port() != 0).then(|| socket.to_string())
        }
        (Err(_), None) => is_name(text).then(|| format!("{text}:{default_port}")),
        (Err(_), Some((host, port))) => {
            let port = port.parse::<u16>().ok();
            let port = port.filter(|port| *port != 0 && is_name(host));
            port.map(|port| format!("{host}:{port}"))
        }
    };
    address.ok_or_else(|| {
        let text = format!(
            "invalid advertised address '{text}': expected the HOST or HOST:PORT at which clients reach this gateway"
        );
        Error::new(Code::Configuration, text)
    })
}

async fn default_advertised(client: &Client, local: SocketAddr) -> String {
    if !local.ip().is_unspecified() {
        return local.to_string();
    }
    for metaserver in client.map().topology.metaservers.values() {
        if let Some(ip) = source_address(local.ip(), metaserver).await {
            return SocketAddr::new(ip, local.port()).to_string();
        }
    }
    format!("{}:{}", client.host(), local.port())
}

/// Asks the routing table from which address this machine reaches `target`. No packet is sent.
async fn source_address(wildcard: IpAddr, target: &str) -> Option<IpAddr> {
    let socket = UdpSocket::bind((wildcard, 0)).await.ok()?;
    for target in lookup_host(target).await.ok()? {
        if !target.ip().is_loopback() && socket.connect(target).await.is_ok() {
            return Some(socket.local_addr().ok()?.ip().to_canonical());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertised_address_gets_the_listen_port_unless_it_has_one() {
        for (text, address) in [
            (" worker-1\r\n", "worker-1:8020"),
            ("worker-1:9000", "worker-1:9000"),
            ("10.0.0.1", "10.0.0.1:8020"),
            ("::1", "[::1]:8020"),
            ("[::1]:9000", "[::1]:9000"),
        ] {
            assert_eq!(parse_advertised(text, 8020).unwrap(), address);
        }
        for text in ["", "0.0.0.0", "a:0", "a:b", "a:70000", "hdfs://a", "a b"] {
            let error = parse_advertised(text, 8020).unwrap_err();
            assert_eq!(error.code, Code::Configuration, "{text}");
        }
    }
}
