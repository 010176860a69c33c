//! The state of a connection and of one request on it, which the listener shares with the access check.

use quarry_monitor::tcp::Slot;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

/// The other end of a connection.
pub(crate) struct Peer {
    pub address: SocketAddr,
    pub slot: Slot,
    /// Cancelled when the connection has ended.
    pub disconnected: CancellationToken,
    /// Whether the latest request has a body that was not read to its end.
    pub has_unread_body: Arc<AtomicBool>,
}

/// A request and its response. It is in the request's extensions, and lives until the response has been sent.
pub(crate) struct Exchange {
    pub peer: Arc<Peer>,
    /// Set once the request is authenticated, if the operation is implemented.
    pub operation: OnceLock<&'static str>,
    /// The request's place among those that may run at once.
    pub permit: OnceLock<OwnedSemaphorePermit>,
}

impl Exchange {
    pub fn new(peer: Arc<Peer>) -> Exchange {
        Exchange {
            peer,
            operation: OnceLock::new(),
            permit: OnceLock::new(),
        }
    }
}
