//! Accepts connections and dispatches their streams, with one task per connection and per stream.

use super::Service;
use super::caller::Peer;
use crate::raft::Raft;
use quarry_common::limits::REQUESTS_IN_FLIGHT_MAX;
use quarry_common::net::{self, Connection, Endpoint, StreamType};
use quarry_common::task::Stop;
use quarry_common::{Code, Error, trace};
use std::sync::Arc;

/// Accepts connections until the endpoint is closed.
pub async fn accept_loop(serving: Arc<Service>, raft: Arc<Raft>, endpoint: Endpoint, stop: Stop) {
    while let Some(connection) = endpoint.accept().await {
        let (serving, raft, streams) = (Arc::clone(&serving), Arc::clone(&raft), stop.clone());
        stop.spawn_cancellable("connection", serve(serving, raft, connection, streams));
    }
}

async fn serve(serving: Arc<Service>, raft: Arc<Raft>, connection: Connection, stop: Stop) {
    let peer = Arc::new(Peer::new(connection.clone()));
    let _listed = serving.dashboard.clients.add(&peer);
    loop {
        let (kind, send, receive) = match connection.accept().await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::debug!(peer = %peer.name, %error, "connection closed");
                return;
            }
        };
        let (serving, raft, peer) = (Arc::clone(&serving), Arc::clone(&raft), Arc::clone(&peer));
        // Cancelled on shutdown. The client retries, here or at the next leader.
        stop.spawn_cancellable("stream", async move {
            let served = match kind {
                StreamType::MetaRequests => {
                    let handler = |bytes| {
                        let (serving, peer) = (Arc::clone(&serving), Arc::clone(&peer));
                        trace::scope(async move { serving.handle(&peer, bytes).await })
                    };
                    net::serve(send, receive, REQUESTS_IN_FLIGHT_MAX, handler).await
                }
                StreamType::Raft => raft.serve(&peer.name, send, receive).await,
                StreamType::RaftSnapshot => raft.serve_snapshot(&peer.name, send, receive).await,
                // A client drops its cache when this stream ends, including the permissions in it.
                StreamType::Push => tokio::select! {
                    biased;
                    changed = serving.rights_changed(&peer) => changed,
                    ended = serving.push(&peer, send, receive) => ended,
                },
                StreamType::DataRequests | StreamType::WriteChunk | StreamType::ReadChunk => {
                    net::refuse_stream(send, receive);
                    Err(Error::malformed("a metaserver does not serve data streams"))
                }
            };
            match served {
                Ok(()) => {}
                // Peers normally disconnect once they have their reply.
                Err(error) if matches!(error.code, Code::Disconnected | Code::NotLeader) => {
                    tracing::debug!(peer = %peer.name, %error, "stream closed");
                }
                Err(error) => tracing::warn!("closed a stream from {}: {error}", peer.name),
            }
        });
    }
}
