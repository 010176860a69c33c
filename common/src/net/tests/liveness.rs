//! Tests of liveness detection with live, hung and dead peers.

use super::*;
use crate::error::{Code, Result};
use crate::net::liveness::{ROUND_TRIP_LONG, SILENT_AFTER};
use std::sync::mpsc;
use std::time::Instant;
use tokio::net::UdpSocket;
use tokio::runtime::Builder;

/// A server with a thread of its own, which can be made to hang.
struct Apart {
    address: SocketAddr,
    fates: mpsc::Sender<Fate>,
}

enum Fate {
    Hang(Duration),
    Die,
}

impl Apart {
    fn start() -> Apart {
        let (fates, received) = mpsc::channel();
        let (say, said) = mpsc::channel();
        std::thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            let endpoint = runtime.block_on(async {
                let (endpoint, address) = server(&meta(1));
                say.send(address).unwrap();
                endpoint
            });
            runtime.spawn(async move {
                while let Some(connection) = endpoint.accept().await {
                    tokio::spawn(serve_echo_on(connection));
                }
            });
            loop {
                match received.try_recv() {
                    Ok(Fate::Hang(time)) => std::thread::sleep(time),
                    Ok(Fate::Die) | Err(mpsc::TryRecvError::Disconnected) => return,
                    Err(mpsc::TryRecvError::Empty) => {
                        runtime
                            .block_on(async { tokio::time::sleep(Duration::from_millis(5)).await });
                    }
                }
            }
        });
        let address = said.recv().unwrap();
        Apart { address, fates }
    }

    async fn peer(&self) -> Peer {
        let peer = Peers::new(client()).get(&meta(1), self.address).await;
        let peer = peer.unwrap();
        peer.requests.call("b".into(), SOON).await.unwrap();
        peer
    }
}

async fn never() -> Result<()> {
    std::future::pending().await
}

#[tokio::test]
async fn slow_work_is_awaited_while_the_peer_is_alive() {
    let apart = Apart::start();
    let peer = apart.peer().await;
    let work = async {
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        Ok(7)
    };
    assert_eq!(peer.while_alive("b".into(), work).await.unwrap(), 7);
}

#[tokio::test]
async fn a_hung_peer_is_detected_within_about_a_second() {
    let apart = Apart::start();
    let peer = apart.peer().await;
    apart.fates.send(Fate::Hang(SOON)).unwrap();
    let began = Instant::now();
    let error = peer.while_alive("b".into(), never()).await.unwrap_err();
    assert_eq!(error.code, Code::Disconnected, "{error}");
    assert!(
        error.text.contains("has not responded for 800 ms"),
        "{error}"
    );
    let took = began.elapsed();
    assert!(took >= Duration::from_millis(700), "{took:?}");
}

#[tokio::test]
async fn a_dead_peer_is_detected_sooner_if_its_host_reports_a_closed_port() {
    let apart = Apart::start();
    let peer = apart.peer().await;
    apart.fates.send(Fate::Die).unwrap();
    let error = peer.while_alive("b".into(), never()).await.unwrap_err();
    assert!(error.text.contains("nothing is listening"), "{error}");
    assert_eq!(error.code, Code::Unreachable, "{error}");
}

/// The fault that a proxy injects.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    /// Drops all client datagrams and repeats the server's last one, like a retransmission.
    All,
    /// Drops the connection's datagrams, but passes probes.
    Connection,
    /// Delays the client's datagrams on the connection, and also its probes if `aside` is set.
    Late {
        by: Duration,
        aside: bool,
    },
}

type Faulty = Arc<std::sync::Mutex<Fault>>;

/// A proxy to a server.
async fn proxy(to: SocketAddr, faulty: Faulty, repeats_every: Duration) -> SocketAddr {
    let outside = bind().await;
    let [inside, aside] = [bind().await, bind().await].map(Arc::new);
    inside.connect(to).await.unwrap();
    aside.connect(to).await.unwrap();
    let address = outside.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut us, mut stranger) = (address, address);
        let [mut ours, mut theirs, mut answer] = [const { [0; 65_536] }; 3].map(Box::new);
        let mut theirs_len = 0;
        let mut again = tokio::time::interval(repeats_every);
        loop {
            let fault = || *faulty.lock().unwrap();
            tokio::select! {
                            received = outside.recv_from(&mut *ours) => {
                                let (len, from) = received.unwrap();
                                // Probes come from another address, and carry a reserved version.
                                let is_ours = ours[1..5] != [0x1a, 0x2a, 0x3a, 0x4a];
                                let passes = match fault() {
                                    Fault::None | Fault::Late { .. } => true,
                                    Fault::All => false,
                                    Fault::Connection => !is_ours,
                                };
                                if !passes {
                                    continue;
                                }
                                let to = if is_ours {
            us = from;
                                        Arc::clone(&inside)
            } else {
            stranger = from;
                                        Arc::clone(&aside)
            };
                                let late = match fault() {
                                    Fault::Late { by, aside } if is_ours || aside => by,
                                    _ => Duration::ZERO,
                                };
                                let datagram = ours[..len].to_vec();
                                tokio::spawn(async move {
                                    tokio::time::sleep(late).await;
                                    to.send(&datagram).await.unwrap();
                                });
                                continue;
                            }
                            received = aside.recv(&mut *answer) => {
                                outside.send_to(&answer[..received.unwrap()], stranger).await.unwrap();
                                continue;
                            }
                            received = inside.recv(&mut *theirs) => {
                                theirs_len = received.unwrap();
                                if fault() == Fault::Connection { continue }
                            }
                            _ = again.tick() => if fault() != Fault::All { continue },
                        }
            outside.send_to(&theirs[..theirs_len], us).await.unwrap();
        }
    });
    address
}

async fn bind() -> UdpSocket {
    UdpSocket::bind(LOOPBACK).await.unwrap()
}

async fn peer_behind_a_relay(repeats_every: Duration) -> (Peer, Faulty) {
    let (endpoint, address) = server(&meta(1));
    serve_echo(endpoint);
    let faulty = Arc::new(std::sync::Mutex::new(Fault::None));
    let address = proxy(address, Arc::clone(&faulty), repeats_every).await;
    let peer = Peers::new(client()).get(&meta(1), address).await.unwrap();
    peer.requests.call("b".into(), SOON).await.unwrap();
    (peer, faulty)
}

/// A peer behind a proxy that injects `fault` from now on.
async fn peer_with(fault: Fault) -> (Peer, Faulty) {
    let (peer, faulty) = peer_behind_a_relay(Duration::from_secs(5)).await;
    *faulty.lock().unwrap() = fault;
    (peer, faulty)
}

/// A peer that no longer receives our datagrams, and retransmits at the given interval.
async fn peer_that_is_deaf(repeats_every: Duration) -> Peer {
    let (peer, faulty) = peer_behind_a_relay(repeats_every).await;
    *faulty.lock().unwrap() = Fault::All;
    peer
}

/// A peer whose connection has a high round-trip estimate, as after an outage.
async fn peer_that_was_slow(aside: bool) -> (Peer, Faulty) {
    let by = Duration::from_millis(500);
    let (peer, faulty) = peer_with(Fault::Late { by, aside }).await;
    calls(&peer, 8).await.unwrap();
    let estimate = peer.connection.round_trip();
    assert!(estimate > 3 * ROUND_TRIP_LONG / 2, "{estimate:?}");
    (peer, faulty)
}

async fn calls(peer: &Peer, count: usize) -> Result<()> {
    for _ in 0..count {
        peer.requests.call("b".into(), SOON).await?;
    }
    Ok(())
}

/// On a busy link, the ping's reply queues behind other data.
#[tokio::test]
async fn a_high_datagram_rate_proves_liveness_without_acknowledgements() {
    let peer = peer_that_is_deaf(Duration::from_millis(40)).await;
    let work = async {
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        Ok(7)
    };
    assert_eq!(peer.while_alive("b".into(), work).await.unwrap(), 7);
}

#[tokio::test]
async fn retransmissions_alone_do_not_prove_liveness() {
    let peer = peer_that_is_deaf(Duration::from_millis(200)).await;
    let before = peer.connection.stats().udp_rx.datagrams;
    let error = soon(peer.while_alive("b".into(), never())).await;
    let error = error.unwrap_err();
    assert_eq!(error.code, Code::Disconnected, "{error}");
    assert!(error.text.contains("has not responded for"), "{error}");
    let heard = peer.connection.stats().udp_rx.datagrams - before;
    assert!(heard >= 3, "only {heard} datagrams came");
}

/// Heavy packet loss stalls a connection in this way.
#[tokio::test]
async fn probe_replies_extend_the_wait_on_a_silent_connection() {
    let (peer, _faulty) = peer_with(Fault::Connection).await;
    let acknowledged = || peer.connection.stats().frame_rx.acks;
    let before = acknowledged();
    let work = async {
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        Ok(7)
    };
    assert_eq!(peer.while_alive("b".into(), work).await.unwrap(), 7);
    assert_eq!(acknowledged(), before, "the connection was not cut");
}

#[tokio::test]
async fn a_silent_connection_times_out_despite_probe_replies() {
    let (peer, _faulty) = peer_with(Fault::Connection).await;
    let began = Instant::now();
    let error = soon(peer.while_alive("b".into(), never())).await;
    let error = error.unwrap_err();
    assert_eq!(error.code, Code::Disconnected);
    assert!(
        error.text.contains("has not responded for 3000 ms"),
        "{error}"
    );
    assert!(began.elapsed() >= SILENT_AFTER, "{:?}", began.elapsed());
}

#[tokio::test]
async fn a_silent_connection_with_an_inflated_rtt_estimate_is_closed() {
    let (peer, faulty) = peer_that_was_slow(false).await;
    *faulty.lock().unwrap() = Fault::Connection;
    let error = soon(peer.while_alive("b".into(), never())).await;
    let error = error.unwrap_err();
    assert_eq!(error.code, Code::Disconnected, "{error}");
    assert!(error.text.contains("responds to probes"), "{error}");
    assert!(peer.is_closed());
}

/// A high estimate is correct if probes are just as slow.
#[tokio::test]
async fn a_slow_connection_with_a_correct_rtt_estimate_stays_open() {
    let (peer, _faulty) = peer_that_was_slow(true).await;
    let work = calls(&peer, 6);
    peer.while_alive("b".into(), work).await.unwrap();
    assert!(!peer.is_closed());
}

/// A queue that has since drained is no reason to close the connection.
#[tokio::test]
async fn a_connection_stays_open_if_pings_are_as_fast_as_probes() {
    let (peer, faulty) = peer_that_was_slow(true).await;
    *faulty.lock().unwrap() = Fault::None;
    let work = async {
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        Ok(())
    };
    peer.while_alive("b".into(), work).await.unwrap();
    assert!(!peer.is_closed());
}
