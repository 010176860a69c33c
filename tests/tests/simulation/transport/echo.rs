//! A service that echoes requests and bulk streams, and calls that check its replies.

use crate::cluster::new_host;
use bytes::Bytes;
use quarry_common::identity::{Authority, Identity, PeerName, SERVER_VALID};
use quarry_common::ids::{ClusterId, ServerId};
use quarry_common::net::{
    BUFFER_LEN, BulkReader, BulkWriter, Connection, Endpoint, Peer, Peers, SendStream, StreamType,
    serve,
};
use quarry_common::wire::Revision;
use quarry_common::{Error, Result, task};
use quarry_simulator::Host;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::sleep;

/// Longer than a run, so that no timeout hides a lost request.
const NEVER: Duration = Duration::from_secs(86_400);

/// A bulk stream starts with one of these bytes. `ECHO` is followed by a length and the data.
const ECHO: u8 = 0;
const REFUSE: u8 = 1;

/// How long the receiver leaves a stream unread before it refuses it.
pub const REFUSED_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct Node {
    pub host: Host,
    identity: Arc<Identity>,
}

pub fn nodes(count: u32) -> Vec<Node> {
    let authority = Authority::create(ClusterId([1; 16]), SystemTime::now()).unwrap();
    let node = |id| {
        let name = PeerName::dataserver(authority.cluster(), ServerId(id));
        let identity = authority.issue(&name, SERVER_VALID, SystemTime::now());
        Node {
            host: new_host(&format!("node-{id}")),
            identity: Arc::new(identity.unwrap()),
        }
    };
    (1..=count).map(node).collect()
}

impl Node {
    fn address(&self) -> SocketAddr {
        (self.host.ip(), 7400).into()
    }

    /// Starts the service. The caller must run on the node's host.
    pub fn listen(&self) -> Peers {
        let endpoint =
            Endpoint::server(Arc::clone(&self.identity), self.address(), |_, _| true).unwrap();
        let peers = Peers::new(endpoint.offering(Revision::LATEST));
        task::spawn(async move {
            while let Some(connection) = endpoint.accept().await {
                task::spawn(serve_connection(connection));
            }
        });
        peers
    }

    pub async fn dial_from(&self, peers: &Peers) -> Result<Peer> {
        peers.get(self.identity.name(), self.address()).await
    }
}

async fn serve_connection(connection: Connection) {
    while let Ok((kind, send, recv)) = connection.accept().await {
        match kind {
            StreamType::WriteChunk => {
                task::spawn(serve_stream(BulkWriter::new(send), BulkReader::new(recv)))
            }
            _ => task::spawn(serve(send, recv, 2, |request| async {
                sleep(Duration::from_millis(rand::random_range(0..200))).await;
                request
            })),
        };
    }
}

async fn serve_stream(mut writer: BulkWriter, mut reader: BulkReader) -> Result<()> {
    if reader.read_small(1).await?[0] == REFUSE {
        sleep(REFUSED_AFTER).await;
        reader.stop(false);
        return Ok(());
    }
    let len = usize::from_le_bytes(reader.read_small(8).await?[..].try_into().unwrap());
    writer.write(reader.read_aligned(len, 512).await?).await?;
    reader.read_end().await?;
    writer.finish()
}

fn random_bytes(len: usize) -> Bytes {
    let mut bytes = vec![0u8; len];
    rand::fill(&mut bytes[..]);
    bytes.into()
}

pub async fn request(peer: &Peer, len: usize) -> Result<()> {
    let sent = random_bytes(len);
    let reply = peer.requests.call(sent.clone(), NEVER).await?;
    assert!(reply == sent, "a reply has wrong bytes");
    Ok(())
}

pub async fn stream(peer: &Peer, len: usize) -> Result<()> {
    let (send, recv) = peer.connection.open(StreamType::WriteChunk).await?;
    let (mut writer, mut reader) = (BulkWriter::new(send), BulkReader::new(recv));
    let (head, sent) = (
        [&[ECHO][..], &len.to_le_bytes()].concat(),
        random_bytes(len),
    );
    writer
        .write_pieces(&mut [head.into(), sent.clone()])
        .await?;
    writer.finish()?;
    let reply = reader.read_exact_pieces(len).await?.concat();
    assert!(reply == sent, "a stream has wrong bytes");
    reader.read_end().await?;
    writer.delivered().await
}

/// Opens a stream, and returns data for it that exceeds its window and that the receiver will refuse.
pub async fn open_unwanted(peer: &Peer) -> Result<(SendStream, Vec<Bytes>)> {
    let (send, _) = peer.connection.open(StreamType::WriteChunk).await?;
    Ok((send, vec![vec![REFUSE; BUFFER_LEN / 32].into(); 64]))
}

/// Writes until the receiver refuses the stream or the connection breaks.
pub async fn refused_stream(peer: &Peer) -> Result<Error> {
    let (send, mut pieces) = open_unwanted(peer).await?;
    let written = BulkWriter::new(send).write_pieces(&mut pieces).await;
    Ok(written.expect_err("a write has exceeded the stream's window"))
}
