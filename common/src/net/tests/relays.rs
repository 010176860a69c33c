//! Tests of connections through another server.

use super::*;
use crate::map::ClusterMap;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// Two metaservers that relay and echo, and a client that is connected to the first.
struct Site {
    dial: Dial,
    servers: [Endpoint; 2],
    /// The connections that the second has accepted.
    accepted: mpsc::UnboundedReceiver<Connection>,
    /// A socket that answers nothing, as the address of a server behind a broken link.
    black_hole: UdpSocket,
}

fn serve_relaying(endpoint: Endpoint, map: Arc<ClusterMap>) -> mpsc::UnboundedReceiver<Connection> {
    let dial = Dial::new(endpoint.offering(crate::wire::Revision::LATEST));
    let relay = Relay::new(dial, move || map.topology.clone());
    let (sender, accepted) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(connection) = endpoint.accept().await {
            let _unwatched = sender.send(connection.clone());
            let relay = Arc::clone(&relay);
            tokio::spawn(async move {
                while let Ok((_, send, recv)) = connection.accept_with(Some(&relay)).await {
                    tokio::spawn(serve(send, recv, 512, echo));
                }
            });
        }
    });
    accepted
}

impl Site {
    async fn start() -> Site {
        let servers = [1, 2].map(|id| server(&meta(id)).0);
        let mut map = ClusterMap::default();
        for (id, server) in (1..).zip(&servers) {
            let address = server.local_addr().unwrap().to_string();
            map.topology.metaservers.insert(ServerId(id), address);
        }
        let map = Arc::new(map);
        let [_, accepted] =
            (servers.clone()).map(|server| serve_relaying(server, Arc::clone(&map)));
        let site = Site {
            dial: Dial::with_relays(client().offering(crate::wire::Revision::LATEST)),
            servers,
            accepted,
            black_hole: UdpSocket::bind(LOOPBACK).await.unwrap(),
        };
        site.get(1, site.servers[0].local_addr().unwrap(), false)
            .await;
        site
    }

    /// Dials a metaserver until the connection is of the wanted kind.
    async fn get(&self, id: u32, address: SocketAddr, is_relayed: bool) -> Peer {
        soon(async {
            loop {
                match self.dial.get(&meta(id), &address.to_string()).await {
                    Ok(peer) if peer.connection.is_relayed() == is_relayed => return peer,
                    _ => sleep(Duration::from_millis(20)).await,
                }
            }
        })
        .await
    }

    async fn relayed(&self) -> Peer {
        self.get(2, self.black_hole.local_addr().unwrap(), true)
            .await
    }
}

#[tokio::test]
async fn a_relayed_connection_carries_data_and_the_identity_of_its_dialer() {
    let mut site = Site::start().await;
    let peer = site.relayed().await;
    let request = Bytes::from_iter((0..900_000).map(|at| (at % 251) as u8));
    assert_eq!(
        peer.requests.call(request.clone(), SOON).await.unwrap(),
        request
    );
    let leg = site.accepted.recv().await.unwrap();
    assert_eq!((leg.peer(), leg.is_relayed()), (&meta(1), false));
    let accepted = std::iter::from_fn(|| site.accepted.try_recv().ok());
    let inner = accepted.filter(Connection::is_relayed).last().unwrap();
    assert_eq!(
        (inner.peer(), inner.direct_address()),
        (&user("anna"), None)
    );
}

#[tokio::test]
async fn a_direct_connection_replaces_a_relayed_one() {
    let site = Site::start().await;
    let relayed = site.relayed().await;
    site.get(2, site.servers[1].local_addr().unwrap(), false)
        .await;
    assert!(relayed.is_closed());
}

#[tokio::test]
async fn a_relayed_connection_ends_with_its_relay() {
    let site = Site::start().await;
    let relayed = site.relayed().await;
    site.servers[0].close("stopping").await;
    soon(relayed.connection.closed()).await;
}

#[tokio::test]
async fn a_relay_reaches_only_the_servers_of_its_map() {
    let site = Site::start().await;
    assert!(!site.dial.reaches_through_relay(&meta(3)).await);
    soon(async { while !site.dial.reaches_through_relay(&meta(2)).await {} }).await;
}
