//! Tests of datagram sizes and windows on different links.

use super::proxy::Proxy;
use super::*;
use crate::identity::{Role, tls};
use crate::net::distance::{LARGE_CONNECTIONS_MAX, WINDOW_MAX};
use crate::net::profile::Link;
use crate::task::poll_once;
use tokio::time::{sleep, timeout};

/// Generous, because a loaded machine stretches every retransmission.
const DEADLINE: Duration = Duration::from_secs(60);

const MIB: usize = 1 << 20;

fn data() -> PeerName {
    PeerName::dataserver(CLUSTER, ServerId(1))
}

async fn until(mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(DEADLINE, waiting).await.unwrap();
}

/// A connection whose dialer has a route with jumbo frames, through a proxy.
struct Jumbo {
    ours: quinn::Connection,
    theirs: Connection,
    proxy: Arc<Proxy>,
    _server: Endpoint,
}

impl Jumbo {
    async fn connect(len_max: usize) -> Jumbo {
        let (server, address) = server(&data());
        let proxy = Proxy::start(address, Duration::ZERO);
        proxy.limit(len_max);
        let own = identity(&user("anna"));
        let (config, _) = tls::dial(&tls::client(&own).unwrap(), &own, &data()).unwrap();
        let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(config).unwrap();
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        let link = Link::with_mtu(Some(9_000), LinkProfile::Ethernet, Role::Dataserver);
        config.transport_config(link.transport());
        let quic = socket::dial_from(LOOPBACK.parse().unwrap()).unwrap();
        let connecting = quic.connect_with(config, proxy.address, tls::SERVER_NAME);
        Jumbo {
            ours: soon(connecting.unwrap()).await.unwrap(),
            theirs: soon(server.accept()).await.unwrap(),
            proxy,
            _server: server,
        }
    }

    fn datagram_len(&self) -> u16 {
        self.ours.stats().path.current_mtu
    }

    async fn transfer(&self) {
        let sent: Bytes = (0..MIB).map(|i| (i % 251) as u8).collect();
        let (mut send, _recv) = self.ours.open_bi().await.unwrap();
        send.write_all(&[StreamType::WriteChunk as u8])
            .await
            .unwrap();
        send.write_chunk(sent.clone()).await.unwrap();
        let received = async {
            let (_, _send, recv) = self.theirs.accept().await.unwrap();
            BulkReader::new(recv).read_aligned(MIB, 8).await.unwrap()
        };
        assert!(timeout(DEADLINE, received).await.unwrap() == sent);
    }
}

#[tokio::test]
async fn jumbo_frames_are_used_until_the_path_drops_them() {
    let jumbo = Jumbo::connect(9_000).await;
    until(|| jumbo.datagram_len() == 8_952).await;
    jumbo.transfer().await;
    jumbo.proxy.limit(1_472);
    let dropped = jumbo.proxy.dropped();
    jumbo.transfer().await;
    assert!(jumbo.proxy.dropped() > dropped, "the fault had no effect");
    assert!(jumbo.datagram_len() <= 1_472);
}

#[tokio::test]
async fn a_path_that_never_carries_jumbo_frames_loses_only_probes() {
    let jumbo = Jumbo::connect(1_472).await;
    until(|| jumbo.ours.stats().path.lost_plpmtud_probes > 0).await;
    jumbo.transfer().await;
    assert_eq!(jumbo.datagram_len(), 1_452);
    assert_eq!(jumbo.ours.stats().path.black_holes_detected, 0);
}

#[tokio::test]
async fn loopback_finds_its_datagram_size_with_one_probe() {
    let (server, address) = server(&data());
    let client = client();
    let ours = soon(client.connect(address, &data())).await.unwrap();
    let _theirs = soon(server.accept()).await.unwrap();
    until(|| ours.stats().path.current_mtu > 65_000).await;
    let path = ours.stats().path;
    assert_eq!(path.sent_plpmtud_probes - path.lost_plpmtud_probes, 1);
}

/// A client that is connected to a distant metaserver.
async fn distant_client() -> (Endpoint, Pair) {
    let (server, address) = server(&meta(1));
    let proxy = Proxy::start(address, Duration::from_millis(10));
    let client = client();
    let pair = Pair {
        ours: soon(client.connect(proxy.address, &meta(1))).await.unwrap(),
        theirs: soon(server.accept()).await.unwrap(),
        _endpoints: [client.clone(), server],
    };
    (client, pair)
}

/// Asserts that a stream takes `len` bytes that the peer does not read, and no more.
async fn assert_stream_window(connection: &Connection, len: usize) {
    let (mut send, _recv) = connection.open(StreamType::WriteChunk).await.unwrap();
    // The stream's type has taken one byte.
    let filling = send.write_chunk(vec![0; len - 1].into());
    timeout(DEADLINE, filling).await.unwrap().unwrap();
    let more = timeout(Duration::from_millis(200), send.write_all(b"more")).await;
    assert!(more.is_err(), "the window exceeds {len} bytes");
}

#[tokio::test]
async fn a_few_distant_clients_get_large_windows_from_a_dataserver() {
    let (server, address) = server(&data());
    let mut connections = Vec::new();
    let mut connect = async |client: &Endpoint| {
        let ours = soon(client.connect(address, &data())).await.unwrap();
        connections.push((ours.clone(), soon(server.accept()).await.unwrap()));
        ours
    };
    assert_stream_window(&connect(&client()).await, BUFFER_LEN).await;
    let (distant, _metaserver) = distant_client().await;
    assert_stream_window(&connect(&distant).await, WINDOW_MAX as usize).await;
    for _ in 1..LARGE_CONNECTIONS_MAX {
        connect(&distant).await;
    }
    assert_stream_window(&connect(&distant).await, BUFFER_LEN).await;
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: scripts/test.sh --long"]
    async fn a_distant_writer_gets_more_than_the_usual_window_in_flight() {
        let (server, address) = server(&data());
        let proxy = Proxy::start(address, Duration::from_millis(40));
        let (client, _metaserver) = distant_client().await;
        let ours = soon(client.connect(proxy.address, &data())).await.unwrap();
        let theirs = soon(server.accept()).await.unwrap();
        tokio::spawn(async move {
            let (_, _send, mut recv) = theirs.accept().await.unwrap();
            while let Ok(Some(_)) = recv.read_chunk(usize::MAX, true).await {}
        });
        let (mut send, _recv) = ours.open(StreamType::WriteChunk).await.unwrap();
        let piece = Bytes::from(vec![0; WINDOW_MAX as usize]);
        let growing = async {
            loop {
                send.write_chunk(piece.clone()).await.unwrap();
                sleep(Duration::from_millis(500)).await;
                // One write takes what the windows allow without an acknowledgement.
                let mut pieces = [piece.clone()];
                if let std::task::Poll::Ready(written) =
                    poll_once(std::pin::pin!(send.write_chunks(&mut pieces)))
                    && written.unwrap().bytes >= 2 * BUFFER_LEN
                {
                    return;
                }
            }
        };
        timeout(DEADLINE, growing).await.unwrap();
    }
}
