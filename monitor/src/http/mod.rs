//! An HTTP/1.1 server, with or without TLS, whose requests are bounded in size, time and number.

mod address;
mod connection;
#[cfg(test)]
mod tests;

pub use address::parse_listen;

use crate::BoxFuture;
use axum::Router;
use quarry_common::{Code, Error, Result};
use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::task::{self, JoinSet};
use tokio_rustls::TlsAcceptor;

/// The pause after a failed `accept`, which usually means that no file descriptor is left.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The interval between warnings about refused connections, so that a flood cannot fill the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The limits of a server. A connection handles one request at a time.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Open connections. Further ones are closed at once.
    pub connections: usize,
    /// Open connections from one IP address.
    pub connections_per_address: usize,
    /// The bytes of a request's line and headers, at least 8 KiB. A longer head gets status 431.
    pub head_len: usize,
    /// The bytes of a request's body. A longer or chunked body gets status 413.
    pub body_len: u64,
    /// The time for the TLS handshake, and for the head of each request, including the idle time before it.
    pub head_timeout: Duration,
    /// The time for a handler, after which the request gets status 503.
    pub request_timeout: Duration,
    /// The age at which a connection takes no more requests. It is closed at most `request_timeout` later, even if its
    /// client has not read the response.
    pub connection_life: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connections: 64,
            connections_per_address: 16,
            head_len: 16 << 10,
            body_len: 0,
            head_timeout: Duration::from_secs(10),
            request_timeout: Duration::from_secs(10),
            connection_life: Duration::from_secs(300),
        }
    }
}

/// The client's address, in the extensions of every request.
#[derive(Clone, Copy, Debug)]
pub struct PeerAddress(pub SocketAddr);

/// A bound TCP port.
#[derive(Debug)]
pub struct Listener {
    socket: std::net::TcpListener,
    address: SocketAddr,
}

impl Listener {
    /// Binds `address`. `what` names the service in the error. Needs no runtime.
    ///
    /// # Errors
    /// `Configuration`, with the remedy.
    pub fn bind(address: SocketAddr, what: &str) -> Result<Listener> {
        let bind = || -> io::Result<Listener> {
            let socket = std::net::TcpListener::bind(address)?;
            socket.set_nonblocking(true)?;
            let address = socket.local_addr()?;
            Ok(Listener { socket, address })
        };
        bind().map_err(|error| {
            let remedy = match error.kind() {
                ErrorKind::AddrInUse => "choose another port, or stop the process that uses it",
                ErrorKind::PermissionDenied => "choose a port from 1024 on",
                _ => "choose an address of this machine",
            };
            let text = format!("cannot listen on {address} for {what}: {error}; {remedy}");
            Error::new(Code::Configuration, text)
        })
    }

    /// The bound address, with the port that the kernel chose for port 0.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Serves `router` until the future is dropped, which closes all connections.
    pub fn serve(
        self,
        router: Router,
        tls: Option<TlsAcceptor>,
        limits: Limits,
    ) -> BoxFuture<'static, ()> {
        let Listener { socket, address } = self;
        Box::pin(async move {
            match TcpListener::from_std(socket) {
                Ok(socket) => accept(socket, address, router, tls, limits).await,
                Err(error) => tracing::error!("cannot serve HTTP on {address}: {error}"),
            }
        })
    }
}

async fn accept(
    socket: TcpListener,
    address: SocketAddr,
    router: Router,
    tls: Option<TlsAcceptor>,
    limits: Limits,
) {
    let mut connections = Connections::default();
    let mut warned_at: Option<Instant> = None;
    loop {
        let problem = match socket.accept().await {
            Ok((stream, peer)) => {
                let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
                if connections.admits(peer.ip(), &limits) {
                    let serving =
                        connection::serve(stream, peer, router.clone(), tls.clone(), limits);
                    connections.spawn(peer.ip(), Box::pin(serving));
                    continue;
                }
                format!(
                    "{peer} exceeds the limit of {} connections, or {} for each address",
                    limits.connections, limits.connections_per_address
                )
            }
            Err(error) => {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                error.to_string()
            }
        };
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            tracing::warn!("refusing HTTP connections on {address}: {problem}");
            warned_at = Some(Instant::now());
        }
    }
}

/// The tasks of the open connections. Dropping this aborts them.
#[derive(Default)]
struct Connections {
    tasks: JoinSet<()>,
    peers: HashMap<task::Id, IpAddr>,
}

impl Connections {
    fn admits(&mut self, peer: IpAddr, limits: &Limits) -> bool {
        while let Some(ended) = self.tasks.try_join_next_with_id() {
            let id = ended.map_or_else(|error| error.id(), |(id, ())| id);
            self.peers.remove(&id);
        }
        let from_peer = self.peers.values().filter(|other| **other == peer).count();
        self.peers.len() < limits.connections && from_peer < limits.connections_per_address
    }

    fn spawn(&mut self, peer: IpAddr, serving: BoxFuture<'static, ()>) {
        let task = self.tasks.spawn(serving);
        self.peers.insert(task.id(), peer);
    }
}
