//! An HTTP/1.1 server, with or without TLS, whose requests are bounded in size, time and number.

mod address;
mod connection;
#[cfg(test)]
mod tests;

pub use address::parse_listen;

use crate::BoxFuture;
use crate::tcp::Acceptor;
use axum::Router;
use quarry_common::{Code, Error, Result};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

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
            let socket = crate::tcp::listen(address)?;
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
                Ok(socket) => accept(socket, router, tls, limits).await,
                Err(error) => tracing::error!("cannot serve HTTP on {address}: {error}"),
            }
        })
    }
}

async fn accept(socket: TcpListener, router: Router, tls: Option<TlsAcceptor>, limits: Limits) {
    let mut acceptor = Acceptor::new(socket, limits.connections, limits.connections_per_address);
    // Dropping the set aborts the connections.
    let mut connections = JoinSet::new();
    loop {
        let (stream, peer, slot) = acceptor.accept().await;
        slot.establish();
        while connections.try_join_next().is_some() {}
        let serving = Box::pin(connection::serve(
            stream,
            peer,
            router.clone(),
            tls.clone(),
            limits,
        ));
        connections.spawn(async move {
            serving.await;
            drop(slot);
        });
    }
}
