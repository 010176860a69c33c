//! Accepts connections, and passes their streams and requests to the shards, with one task per connection and per stream.

use super::caller::Peer;
use crate::serve::ShardService;
use bytes::Bytes;
use quarry_common::ids::ShardId;
use quarry_common::limits::{INVALIDATION_TIMEOUT, REQUESTS_IN_FLIGHT_MAX};
use quarry_common::net::{
    self, BulkReader, Connection, Endpoint, RecvStream, Relay, SendStream, StreamType,
};
use quarry_common::sync::lock;
use quarry_common::task::Stop;
use quarry_common::{Code, Error, Result, trace};
use quarry_metaserver_raft::Raft;
use quarry_metaserver_state::cluster::map_state::load_topology;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

/// Accepts connections until the endpoint is closed. `serving` and `raft` are those of shard 0.
pub async fn accept_loop(
    serving: Arc<ShardService>,
    raft: Arc<Raft>,
    endpoint: Endpoint,
    stop: Stop,
) {
    // A follower has no current map in memory.
    let kv = Arc::clone(&serving.kv);
    let relay = Relay::new(serving.dial.clone(), move || {
        load_topology(&*kv).unwrap_or_default()
    });
    while let Some(connection) = endpoint.accept().await {
        let relay = Arc::clone(&relay);
        let serving = Arc::clone(&serving);
        let raft = Arc::clone(&raft);
        let streams = stop.clone();
        stop.spawn_cancellable(
            "connection",
            serve(serving, raft, relay, connection, streams),
        );
    }
}

/// A shard's service, and its view of the other end of a connection.
type Destination = (Arc<ShardService>, Arc<Peer>);

/// The other end of a connection, and the service whose state it refers to.
type PeerOfService = (Weak<ShardService>, Arc<Peer>);

/// Routes the requests and streams of one connection to their shards.
struct Router {
    first: Arc<ShardService>,
    raft: Arc<Raft>,
    peer: Arc<Peer>,
    /// The peer in each other shard. Each has its own invalidation stream and copy of the account, which end with the
    /// shard's service.
    others: Mutex<BTreeMap<ShardId, PeerOfService>>,
}

impl Router {
    /// The destination in a shard other than shard 0, if that runs in this process.
    fn other(&self, shard: ShardId) -> Option<Destination> {
        let service = self.first.replica(shard)?;
        let mut others = lock(&self.others);
        if let Some((of, peer)) = others.get(&shard)
            && of.as_ptr() == Arc::as_ptr(&service)
        {
            return Some((service, Arc::clone(peer)));
        }
        let peer = Arc::new(Peer::new(self.peer.connection.clone()));
        others.insert(shard, (Arc::downgrade(&service), Arc::clone(&peer)));
        Some((service, peer))
    }

    /// The destination of an encoded request. Its first byte is the shard, for every shard that can exist. Shard 0 gets
    /// whatever has no destination here, and refuses it.
    fn destination(&self, request: &[u8]) -> Destination {
        let shard = request.first().filter(|shard| **shard != 0);
        let other = shard.and_then(|shard| self.other(ShardId((*shard).into())));
        other.unwrap_or_else(|| (Arc::clone(&self.first), Arc::clone(&self.peer)))
    }

    fn raft(&self, shard: ShardId) -> Result<Arc<Raft>> {
        match shard {
            ShardId::FIRST => Ok(Arc::clone(&self.raft)),
            _ => self.first.replica_raft(shard),
        }
    }

    async fn serve_stream(
        &self,
        kind: StreamType,
        send: SendStream,
        receive: RecvStream,
    ) -> Result<()> {
        let name = &self.peer.name;
        let find = |shard| self.raft(shard);
        match kind {
            StreamType::MetaRequests => {
                let handler = |bytes: Bytes| {
                    let (service, peer) = self.destination(&bytes);
                    if peer.connection.is_relayed()
                        && let Some(cluster) = self.first.cluster()
                    {
                        cluster.handle_relayed(&peer);
                    }
                    trace::scope(async move { service.handle(&peer, bytes).await })
                };
                net::serve(send, receive, REQUESTS_IN_FLIGHT_MAX, handler).await
            }
            StreamType::Raft => Raft::serve_groups(name, send, receive, find).await,
            StreamType::RaftSnapshot => {
                Raft::serve_snapshot_of_group(name, send, receive, find).await
            }
            StreamType::Push => {
                self.first
                    .push(&self.peer, send, BulkReader::new(receive))
                    .await
            }
            StreamType::ShardPush => {
                let mut reader = BulkReader::new(receive);
                let header = reader.read_message::<ShardId>("the shard of an invalidation stream");
                let header = tokio::time::timeout(INVALIDATION_TIMEOUT, header).await;
                let Some(shard) = header.unwrap_or(Ok(None))? else {
                    let text = "an invalidation stream did not name its shard";
                    return Err(Error::new(Code::Disconnected, text));
                };
                let (service, peer) = self
                    .other(shard)
                    .ok_or_else(|| self.first.not_hosted(shard))?;
                service.push(&peer, send, reader).await
            }
            StreamType::DataRequests
            | StreamType::WriteChunk
            | StreamType::ReadChunk
            | StreamType::WriteFragment => {
                net::refuse_stream(send, receive);
                Err(Error::malformed("a metaserver does not serve data streams"))
            }
        }
    }
}

async fn serve(
    first: Arc<ShardService>,
    raft: Arc<Raft>,
    relay: Arc<Relay>,
    connection: Connection,
    stop: Stop,
) {
    let peer = Arc::new(Peer::new(connection.clone()));
    let cluster = first.cluster();
    let _listed = cluster
        .as_ref()
        .and_then(|cluster| cluster.list_client(&peer));
    let router = Arc::new(Router {
        first: Arc::clone(&first),
        raft,
        peer,
        others: Mutex::default(),
    });
    loop {
        let (kind, send, receive) = match connection.accept_with(Some(&relay)).await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::debug!(peer = %router.peer.name, %error, "connection closed");
                return;
            }
        };
        let router = Arc::clone(&router);
        // Cancelled on shutdown. The client retries, here or at the next leader.
        stop.spawn_cancellable("stream", async move {
            let peer = &router.peer.name;
            match router.serve_stream(kind, send, receive).await {
                Ok(()) => {}
                // Peers normally disconnect once they have their reply.
                Err(error) if matches!(error.code, Code::Disconnected | Code::NotLeader) => {
                    tracing::debug!(%peer, %error, "stream closed");
                }
                Err(error) => tracing::warn!("closed a stream from {peer}: {error}"),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use quarry_common::codec;
    use quarry_common::ids::{ShardId, Version};
    use quarry_common::limits::SHARDS_MAX;
    use quarry_common::wire::meta::{MetaBody, MetaRequest};

    #[test]
    fn the_first_byte_of_a_request_is_its_shard() {
        for shard in 0..SHARDS_MAX {
            let request = MetaRequest {
                shard: ShardId(shard),
                seen: Version(u64::MAX),
                act_as: None,
                opened: Vec::new(),
                body: MetaBody::OpenSession,
            };
            assert_eq!(u32::from(codec::encode(&request)[0]), shard);
        }
    }
}
