//! The state of a connection and of one request on it, which the listener shares with the access check.

use crate::gateway::Gateway;
use quarry_common::fair_queue::Permit;
use quarry_common::ids::Uid;
use quarry_common::sync::lock;
use quarry_monitor::tcp::Slot;
use s3s::{S3Result, s3_error};
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use tokio_util::sync::CancellationToken;

/// The other end of a connection.
pub(crate) struct Peer {
    pub address: SocketAddr,
    pub slot: Slot,
    /// Cancelled when the connection has ended.
    pub disconnected: CancellationToken,
    /// Whether the latest request has a body that was not read to its end.
    pub has_unread_body: Arc<AtomicBool>,
    /// Held if the connection is one of the few with large buffers.
    pub large_buffers: Option<tokio::sync::OwnedSemaphorePermit>,
}

/// A request and its response. It is in the request's extensions, and lives until the response has been sent.
pub(crate) struct Exchange {
    pub peer: Arc<Peer>,
    /// Set once the request is authenticated, if the operation is implemented.
    pub operation: OnceLock<&'static str>,
    /// The user who signed the request, and whose turns it takes.
    pub signer: OnceLock<Uid>,
    /// The request's place among those that may run at once.
    turn: Mutex<Option<Permit>>,
}

impl Exchange {
    pub fn new(peer: Arc<Peer>) -> Exchange {
        Exchange {
            peer,
            operation: OnceLock::new(),
            signer: OnceLock::new(),
            turn: Mutex::default(),
        }
    }

    /// Waits until the request may execute. One whose client has left does not: it could undo what the client has done
    /// since.
    pub async fn take_turn(&self, gateway: &Gateway) -> S3Result<()> {
        self.release_turn();
        let turn = gateway.turns.take(
            self.signer.get().copied(),
            gateway.config.limits.queue_timeout,
        );
        let disconnected = &self.peer.disconnected;
        match disconnected.run_until_cancelled(turn).await {
            Some(Ok(permit)) if !disconnected.is_cancelled() => {
                *lock(&self.turn) = Some(permit);
                Ok(())
            }
            _ => Err(s3_error!(
                SlowDown,
                "the gateway is busy with other requests: try again"
            )),
        }
    }

    /// Lets another request execute while this one waits for its client.
    pub fn release_turn(&self) {
        lock(&self.turn).take();
    }
}
