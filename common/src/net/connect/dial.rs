//! Connects to peers by name and `host:port`. Every connection to a host name goes through here.

use super::peers::{Peer, Peers};
use super::race::Race;
use crate::error::Result;
use crate::identity::PeerName;
use crate::net::SyncFuture;
use crate::net::connection::Connection;
use crate::net::endpoint::Endpoint;
use std::net::SocketAddr;

/// Connections by name, made when first needed. Cheap to clone.
///
/// An open connection is used without a lookup. Otherwise all callers share one lookup and handshake, which continue
/// when the callers give up. While DNS fails or is slow, the last good addresses are used.
#[derive(Clone)]
pub struct Dial {
    peers: Peers,
}

impl From<Peers> for Dial {
    fn from(peers: Peers) -> Dial {
        Dial { peers }
    }
}

impl Dial {
    /// Creates a cache that dials from `endpoint`.
    pub fn new(endpoint: Endpoint) -> Dial {
        Peers::new(endpoint).into()
    }

    /// Like [`Dial::new`], but a server whose link is broken is reached through another connected one. The caller that
    /// meets the fault still gets an error.
    #[doc(hidden)]
    pub fn with_relays(endpoint: Endpoint) -> Dial {
        Peers::with_relays(endpoint).into()
    }

    /// Whether a server answers a handshake through any other connected server. Cancel-safe.
    #[doc(hidden)]
    pub async fn reaches_through_relay(&self, name: &PeerName) -> bool {
        Box::pin(self.peers.connect_relayed(name)).await.is_some()
    }

    /// The endpoint that dials.
    pub fn endpoint(&self) -> &Endpoint {
        self.peers.endpoint()
    }

    /// Returns a connection to the named peer. `address` is `host:port`. Cancel-safe.
    ///
    /// # Errors
    /// As [`Peers::get`]; `Unreachable` also if the host name has never resolved.
    pub async fn get(&self, name: &PeerName, address: &str) -> Result<Peer> {
        self.peers.get_at(name, address).await
    }

    /// Starts to connect in the background, unless the peer is connected. Needs a Tokio runtime.
    pub fn preconnect(&self, name: &PeerName, address: &str) {
        if self.connected(name).is_none() {
            self.peers.attempt(name, address);
        }
    }

    /// Adds an address at which the peer may be now. It is tried in the background whenever a caller's address fails
    /// or is slow to answer, and a later call finds the connection. The handshake verifies the peer at any address.
    #[doc(hidden)]
    pub fn suggest(&self, name: &PeerName, address: &str) {
        self.peers.suggest(name, address);
    }

    /// Resolves `host:port` in the background if it has never resolved, so that a later DNS outage cannot prevent the
    /// first connection.
    pub fn preresolve(&self, address: &str) {
        self.peers.resolver().preresolve(address);
    }

    /// The peer of that name, if its connection is open.
    pub fn connected(&self, name: &PeerName) -> Option<Peer> {
        self.peers.connected(name)
    }

    /// Closes dataserver connections that are not held and were not requested since the last call, until `kept` are
    /// left. `release` is first asked to drop its own idle handles to each, and must not use this cache.
    #[doc(hidden)]
    pub fn drop_unused(&self, kept: usize, release: &dyn Fn(&PeerName)) {
        self.peers.drop_unused(kept, release);
    }

    /// The address at which the peer was last reached.
    pub fn last_address(&self, name: &PeerName) -> Option<SocketAddr> {
        self.peers.last_address(name)
    }

    /// Makes a new connection that is not cached, to find out which process is at the address now. Cancel-safe.
    ///
    /// # Errors
    /// As [`Dial::get`].
    pub async fn anew(&self, name: &PeerName, address: &str) -> Result<Connection> {
        self.anew_boxed(name, address).await
    }

    #[inline(never)]
    fn anew_boxed<'a>(
        &'a self,
        name: &'a PeerName,
        address: &'a str,
    ) -> SyncFuture<'a, Result<Connection>> {
        Box::pin(async move {
            let race = Race::resolve(self.peers.resolver(), name, address).await?;
            race.connect(self.peers.endpoint(), None).await
        })
    }
}
