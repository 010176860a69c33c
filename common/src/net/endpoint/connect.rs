//! The dialer's side of a handshake.

use super::handshake::{WELCOME, peer_of, refused_by_peer, refused_by_us, send_greeting};
use super::{CONNECT_TIMEOUT, Endpoint, backlog};
use crate::error::{Code, Error, Result};
use crate::identity::{PeerName, Role, tls};
use crate::ids::ProcessNumber;
use crate::net::connect::probe::{ASK_EVERY, Listener, who_listens};
use crate::net::connection::{Connection, EndCode, Route, negotiated_revision};
use crate::net::profile::{Link, LinkProfile};
use crate::net::relay::Tunnel;
use crate::net::streams::hello::Hello;
use crate::net::{SyncFuture, distance};
use crate::sync::lock;
use crate::wire::Revision;
use crate::wire::origin::Origin;
use quinn::crypto::rustls::QuicClientConfig;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

impl Endpoint {
    /// Connects to the peer of that name, which should be at `address`.
    ///
    /// Cancel-safe: a dropped attempt leaves nothing behind.
    ///
    /// # Errors
    /// `Unreachable`: no answer within five seconds. `OtherServer`: another member of the cluster, or another service,
    /// answers there. `Configuration`: one of the two certificates is refused. `WrongRole`: the peer does not admit
    /// this endpoint, because of a revocation or its role. `Overloaded`: the peer has too many connections or
    /// handshakes.
    pub async fn connect(&self, address: SocketAddr, peer: &PeerName) -> Result<Connection> {
        self.connect_boxed(address, peer).await
    }

    #[inline(never)]
    fn connect_boxed<'a>(
        &'a self,
        address: SocketAddr,
        peer: &'a PeerName,
    ) -> SyncFuture<'a, Result<Connection>> {
        Box::pin(async move {
            let failed = |error: Error| error.context(format!("connect to {peer} at {address}"));
            let port = lock(&self.inner.ports).choose(address, Instant::now());
            let attempt = async {
                let socket = self.socket_for(address, port)?;
                tokio::select! {
                    biased;
                    connected = self.handshake(socket, Route::Direct, address, peer) => connected,
                    refused = not_ours(address) => Err(refused),
                }
            };
            let ended = tokio::time::timeout(CONNECT_TIMEOUT, attempt).await;
            // Dataservers learn a metaserver's address from the port that it dials from.
            let shows_address =
                (self.identity().name().role, peer.role) == (Role::Metaserver, Role::Dataserver);
            if ended.is_err() && !shows_address {
                lock(&self.inner.ports).handle_timeout(address, port);
            }
            match ended {
                Ok(connected) => connected.map_err(failed),
                Err(_) => Err(failed(Error::new(
                    Code::Unreachable,
                    format!(
                        "no answer within {} s: check that the server is running and that no firewall blocks UDP ('quarry doctor' tests the path)",
                        CONNECT_TIMEOUT.as_secs()
                    ),
                ))),
            }
        })
    }

    /// Like [`Endpoint::connect`], for the peer at the far end of a tunnel, and without a timeout.
    pub(in crate::net) async fn connect_in_tunnel(
        &self,
        tunnel: Tunnel,
        peer: &PeerName,
    ) -> Result<Connection> {
        let address = tunnel.far_end;
        let socket = tunnel.into_endpoint(None)?;
        self.handshake(socket, Route::Relayed, address, peer).await
    }

    async fn handshake(
        &self,
        socket: quinn::Endpoint,
        route: Route,
        address: SocketAddr,
        peer: &PeerName,
    ) -> Result<Connection> {
        let settings = self.inner.settings.get();
        let (mut tls, refusal) = tls::dial(&settings.dial, &settings.identity, peer)?;
        tls.alpn_protocols = self.offered.alpn_offer();
        let crypto = QuicClientConfig::try_from(tls).map_err(|error| {
            Error::bug("QUIC does not support the configured cipher suites").with_source(error)
        })?;
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(Link::to(address, LinkProfile::of(address), peer.role).transport());
        if self.inner.listening.is_some() {
            config.initial_dst_cid_provider(Arc::new(backlog::id_of_server));
        } else if peer.role == Role::Dataserver && self.is_distant_client() {
            config.initial_dst_cid_provider(Arc::new(distance::request_large_windows));
        }
        let connecting = socket
            .connect_with(config, address, tls::SERVER_NAME)
            .map_err(|error| {
                Error::new(
                    Code::Unreachable,
                    format!("cannot start the connection ({error})"),
                )
                .with_source(error)
            })?;
        let failed = |error: quinn::ConnectionError| match refusal.get() {
            Some(refusal) => refused_by_us(refusal),
            None => refused_by_peer(error),
        };
        let quic = connecting.await.map_err(failed)?;
        let credential = peer_of(&quic)?;
        let greets = negotiated_revision(&quic) >= Revision::V2;
        if greets {
            let hello = Hello {
                origin: Some(Origin::current(self.process())),
                ..Hello::now()
            };
            // A failure means that the server has closed the connection. Reading the welcome reports why.
            let _closed = send_greeting(&quic, &hello.encode()).await;
        }
        let mut welcome = quic.accept_uni().await.map_err(failed)?;
        let mut version = [0];
        if let Err(error) = welcome.read_exact(&mut version).await {
            return Err(match quic.close_reason() {
                Some(reason) => refused_by_peer(reason),
                None => Error::new(
                    Code::Unreachable,
                    format!("the server did not accept the connection ({error})"),
                ),
            });
        }
        if version != [WELCOME] {
            quic.close(EndCode::Malformed.into(), b"unknown version");
            return Err(Error::new(
                Code::TooNew,
                format!(
                    "the server uses protocol version {}, but this program uses version {WELCOME}: run the same quarry release on both",
                    version[0]
                ),
            ));
        }
        // Older acceptors do not send it.
        let mut process = [0; 8];
        let is_sent = welcome.read_exact(&mut process).await.is_ok();
        let process = is_sent.then(|| ProcessNumber(u64::from_le_bytes(process)));
        let hello = if greets { Some(Hello::read(&mut welcome).await?) } else { None };
        let connection = Connection::new(quic, route, credential, hello, process, None);
        self.inner.gate.admit(&connection)?;
        if peer.role == Role::Dataserver {
            distance::grow_send_window(&connection);
        }
        Ok(connection)
    }

    /// Whether this is a client with an open connection whose round trip is too long for the usual windows.
    pub fn is_distant_client(&self) -> bool {
        self.inner.listening.is_none() && self.inner.gate.any_open(distance::is_distant)
    }
}

/// Completes when probes show that the port is closed, or that the listener is not a QUIC server.
async fn not_ours(address: SocketAddr) -> Error {
    loop {
        match who_listens(address, ASK_EVERY).await {
            Listener::Closed(error) => return error,
            Listener::Other => {
                let text = "the service at this address is not a quarry server: check the address";
                return Error::new(Code::OtherServer, text);
            }
            // The handshake will verify this server. Keep probing in case it exits first.
            Listener::Quic => tokio::time::sleep(ASK_EVERY).await,
        }
    }
}
