//! Tests of reads over TCP: the data, the tickets, and the bounds of the port.

use crate::harness::client::Client;
use crate::harness::{Cluster, assert_code, pattern};
use bytes::Bytes;
use quarry_common::identity::Identity;
use quarry_common::ids::{ChunkId, DiskId};
use quarry_common::limits::TICKET_LIFE;
use quarry_common::net::tcp::TcpReceiver;
use quarry_common::wire::data::fragment::ReadHeader;
use quarry_common::wire::data::tcp::{CONNECTIONS_PER_CLIENT_MAX, TcpTicket};
use quarry_common::wire::data::{DataReply, DataRequest, ReadReply, frame};
use quarry_common::{Code, Result};
use quarry_dataserver::{Dataserver, DataserverConfig};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

const DISK: DiskId = DiskId(1);

async fn ticket(client: &Client) -> Result<TcpTicket> {
    match client.ask(DISK, &DataRequest::TcpTicket).await? {
        DataReply::TcpTicket(ticket) => Ok(ticket),
        other => panic!("{other:?}"),
    }
}

/// Waits until the dataserver issues a ticket.
async fn next_ticket(client: &Client) -> TcpTicket {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match ticket(client).await {
            Ok(ticket) => return ticket,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn identity(client: &Client) -> Arc<Identity> {
    client.peers.endpoint().identity()
}

async fn redeem(client: &Client, ticket: &TcpTicket) -> Result<TcpReceiver> {
    let quic = client.peer(DISK).await.connection;
    TcpReceiver::connect(&identity(client), &quic, ticket, Arc::default()).await
}

pub async fn connect(client: &Client) -> TcpReceiver {
    redeem(client, &next_ticket(client).await).await.unwrap()
}

/// Reads a range and verifies every block.
pub async fn read(connection: &mut TcpReceiver, wanted: impl Into<ReadHeader>) -> Result<Vec<u8>> {
    let header: ReadHeader = wanted.into();
    let wanted = &header.read;
    let (start, end) = match connection.request(&header).await? {
        ReadReply::Data { start, end, .. } => (start, end),
        ReadReply::Failed(error) => return Err(error),
    };
    let (mut bytes, mut checked) = (Vec::new(), Ok(()));
    while start + (bytes.len() as u32) < end {
        let (offset, len, crcs) = connection.frame_head().await?;
        assert_eq!(offset, start + bytes.len() as u32);
        let mut data = vec![0; len as usize];
        connection.fill(&mut data).await?;
        bytes.extend_from_slice(&data);
        checked = checked.and(frame::check_crcs(offset, &[data.into()], &crcs));
    }
    assert_eq!(bytes.len() as u32, end - start);
    let from = (wanted.offset - start) as usize;
    checked.map(|()| bytes[from..from + wanted.len as usize].to_vec())
}

async fn assert_closed(connection: &mut TcpReceiver) {
    let ended = tokio::time::timeout(Duration::from_secs(30), connection.frame_head()).await;
    assert_code(ended.expect("it is still open"), Code::Disconnected);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_chunk_is_read_with_and_without_encryption() {
    let cluster = Cluster::start(1).await;
    let (client, other) = (cluster.client("anna"), cluster.client("ben"));
    let data = Bytes::from(pattern(1, 7_000_001));
    // Chunk 1 is sealed and chunk 2 is open. A flush within a sector splits their files into two runs.
    let mut writers = Vec::new();
    for chunk in [1, 2] {
        let mut writing = client.open(client.target(ChunkId(chunk))).await;
        for (part, seal) in [(0..1_100_001, false), (1_100_001..data.len(), chunk == 1)] {
            writing.data(&data.slice(part)).await.unwrap();
            writing.point(seal).await.unwrap();
            writing.receipt().await.unwrap();
        }
        writers.push(writing);
    }
    let small = client.write_small(client.target(ChunkId(3)), data.slice(..5_000));
    small.await.unwrap();

    let mut previous = None;
    for encrypted in [true, false, true] {
        cluster.servers[&1].node().tcp.set_encrypted(encrypted);
        if let Some(previous) = &mut previous {
            assert_closed(previous).await;
        }
        assert_eq!(next_ticket(&client).await.encrypted, encrypted);
        let connection = previous.insert(connect(&client).await);
        for (wanted, code) in [
            (other.wanted(DISK, ChunkId(1), 0, 1), Code::BadCapability),
            (client.wanted(DISK, ChunkId(9), 0, 1), Code::ChunkMissing),
            (client.wanted(DISK, ChunkId(1), 0, 0), Code::Malformed),
            (
                client.wanted(DISK, ChunkId(1), u32::MAX, 9),
                Code::Malformed,
            ),
            (
                client.wanted(DISK, ChunkId(1), u32::MAX - 9, 9),
                Code::Malformed,
            ),
        ] {
            assert_code(read(connection, wanted).await, code);
        }
        for (chunk, offset, len) in [
            (1, 0, 7_000_001),
            (1, 1_000_000, 1 << 20),
            (1, 7_000_000, 1),
            (2, 70_000, 6_930_001),
            (3, 1, 4_999),
        ] {
            let wanted = client.wanted(DISK, ChunkId(chunk), offset, len);
            let found = read(connection, wanted).await.unwrap();
            let expected = &data[offset as usize..(offset + len) as usize];
            assert!(found == expected, "chunk {chunk}, {len} bytes at {offset}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ticket_admits_its_holder_once_and_while_its_connection_lasts() {
    let cluster = Cluster::start(1).await;
    let (client, other) = (cluster.client("anna"), cluster.client("ben"));
    let refused = async |client: &Client, ticket: &TcpTicket| {
        assert_code(redeem(client, ticket).await.map(drop), Code::Disconnected);
    };
    let (used, stolen) = (next_ticket(&client).await, next_ticket(&client).await);
    let mut connection = redeem(&client, &used).await.unwrap();
    refused(&client, &used).await;
    refused(&other, &stolen).await;
    let invented = TcpTicket {
        secret: [7; 16],
        encrypted: false,
    };
    refused(&client, &invented).await;

    // A revocation closes the QUIC connection like this.
    assert!(connection.is_open());
    client.peer(DISK).await.connection.close("the test is done");
    assert_closed(&mut connection).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_tickets_and_anonymous_connections_are_bounded_and_expire() {
    let cluster = Cluster::start(1).await;
    let (client, other) = (cluster.client("anna"), cluster.client("ben"));
    let (first, begun) = (next_ticket(&client).await, Instant::now());
    let mut issued = 1;
    while ticket(&client).await.is_ok() && begun.elapsed() < TICKET_LIFE / 2 {
        issued += 1;
        assert!(issued <= CONNECTIONS_PER_CLIENT_MAX);
    }

    let address = cluster.servers[&1].local_addr();
    let mut strangers = Vec::new();
    for _ in 0..200 {
        strangers.push(TcpStream::connect(address).await.unwrap());
    }
    strangers[199]
        .write_all(b"GET / HTTP/1.1\r\n\r\n")
        .await
        .unwrap();
    connect(&other).await;
    strangers.push(TcpStream::connect(address).await.unwrap());
    for stranger in &mut strangers {
        let ended = tokio::time::timeout(Duration::from_secs(60), stranger.read_u8()).await;
        ended
            .expect("it is still open")
            .expect_err("it got a reply");
    }

    // The last connection without a ticket has waited for a ticket's lifetime.
    assert_code(redeem(&client, &first).await.map(drop), Code::Disconnected);
    connect(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_starts_without_its_tcp_port_and_takes_it_later() {
    let mut cluster = Cluster::bare().await;
    // The server still needs the UDP port with the same number.
    let squatter = loop {
        let free = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        match TcpListener::bind(free.local_addr().unwrap()).await {
            Ok(listener) => break listener,
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse),
        }
    };
    let config = DataserverConfig {
        listen: squatter.local_addr().unwrap(),
        ..cluster.config(1)
    };
    let server = Dataserver::start(config, cluster.identity_of(1)).await;
    cluster.servers.insert(1, server.unwrap());
    cluster.place(&[1]).await;
    let client = cluster.client("anna");
    assert_code(ticket(&client).await, Code::Unreachable);
    drop(squatter);
    let mut connection = connect(&client).await;
    cluster.stop_server(1).await;
    assert_closed(&mut connection).await;
}
