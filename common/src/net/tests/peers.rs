//! Tests of the connection cache.

use super::endpoint::CONNECT_TIMEOUT;
use super::*;
use crate::error::Code;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;
use tokio::task::JoinSet;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_callers_share_one_connection() {
    let dialled = Arc::new(AtomicUsize::new(0));
    let count = dialled.clone();
    let listen = LOOPBACK.parse().unwrap();
    let server = Endpoint::server(identity(&meta(1)), listen, move |_, _| {
        count.fetch_add(1, Ordering::SeqCst);
        true
    });
    let server = server.unwrap();
    let address = server.local_addr().unwrap();
    serve_echo(server);
    let peers = Peers::new(client());
    let mut calls = JoinSet::new();
    for _ in 0..50 {
        let peers = peers.clone();
        calls.spawn(async move {
            let peer = peers.get(&meta(1), address).await.unwrap();
            peer.requests.call("a".into(), SOON).await.unwrap()
        });
    }
    soon(calls.join_all()).await;
    assert_eq!(dialled.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_closed_connection_is_replaced() {
    let (server, address) = server(&meta(1));
    serve_echo(server);
    let peers = Peers::new(client());
    let first = peers.get(&meta(1), address).await.unwrap();
    first.connection.close("test");
    assert!(first.is_closed());
    let second = soon(peers.get(&meta(1), address)).await.unwrap();
    assert_eq!(
        soon(second.requests.call("a".into(), SOON)).await.unwrap(),
        "a"
    );
}

#[tokio::test]
async fn a_failure_is_remembered_for_a_moment_and_for_its_address_only() {
    let (server, good) = server(&meta(1));
    serve_echo(server);
    let silent = tokio::net::UdpSocket::bind(LOOPBACK).await.unwrap();
    let wrong = silent.local_addr().unwrap();
    let peers = Peers::new(client());
    let begun = Instant::now();
    let error = peers.get(&meta(1), wrong).await.unwrap_err();
    assert!(
        error.text.contains("has not answered within 1000 ms"),
        "{error}"
    );
    let error = loop {
        let error = peers.get(&meta(1), wrong).await.unwrap_err();
        assert_eq!(error.code, Code::Unreachable);
        // Wait for the attempt's own error, as opposed to the caller's one-second timeout.
        if error.to_string().contains("no answer within 5 s") {
            break error;
        }
        assert!(begun.elapsed() < SOON, "{error}");
    };
    // The cached error is returned, whereas a new attempt would end in the caller's timeout.
    let again = peers.get(&meta(1), wrong).await.unwrap_err();
    assert_eq!(again.to_string(), error.to_string());
    soon(peers.get(&meta(1), good)).await.unwrap();
}

/// Relays datagrams in both directions for one dialer, once `open` is set.
async fn proxy(to: SocketAddr, open: Arc<AtomicBool>) -> SocketAddr {
    let outside = tokio::net::UdpSocket::bind(LOOPBACK).await.unwrap();
    let inside = tokio::net::UdpSocket::bind(LOOPBACK).await.unwrap();
    inside.connect(to).await.unwrap();
    let address = outside.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut dialler, mut there, mut back) = (None, [0; 65_536], [0; 65_536]);
        loop {
            tokio::select! {
                Ok((len, from)) = outside.recv_from(&mut there) => {
                    dialler = Some(from);
                    if open.load(Ordering::Acquire) {
                        inside.send(&there[..len]).await.unwrap();
                    }
                }
                Ok(len) = inside.recv(&mut back) => {
                    outside.send_to(&back[..len], dialler.unwrap()).await.unwrap();
                }
            }
        }
    });
    address
}

#[tokio::test]
async fn a_slow_handshake_continues_for_later_callers() {
    let dialled = Arc::new(AtomicUsize::new(0));
    let count = dialled.clone();
    let listen = LOOPBACK.parse().unwrap();
    let server = Endpoint::server(identity(&meta(1)), listen, move |_, _| {
        count.fetch_add(1, Ordering::SeqCst);
        true
    });
    let server = server.unwrap();
    let open = Arc::new(AtomicBool::new(false));
    let address = proxy(server.local_addr().unwrap(), open.clone()).await;
    serve_echo(server);
    let peers = Peers::new(client());
    let begun = Instant::now();
    let error = peers.get(&meta(1), address).await.unwrap_err();
    assert_eq!(error.code, Code::Unreachable);
    assert!(
        error.text.contains("has not answered within 1000 ms"),
        "{error}"
    );
    open.store(true, Ordering::Release);
    while peers.get(&meta(1), address).await.is_err() {
        assert!(begun.elapsed() < CONNECT_TIMEOUT, "handshake restarted");
    }
    assert_eq!(dialled.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn only_an_unused_surplus_connection_is_dropped() {
    let name = PeerName::dataserver(CLUSTER, ServerId(1));
    let (server, address) = server(&name);
    let peers = Peers::new(client());
    soon(async { while peers.get(&name, address).await.is_err() {} }).await;
    let theirs = soon(server.accept()).await.unwrap();
    let survives = |kept| {
        peers.drop_unused(kept, &|_| {});
        peers.connected(&name).is_some()
    };
    assert!(survives(0) && survives(1));
    drop(peers.get(&name, address).await);
    assert!(survives(0), "it was used again");
    let held = peers.connected(&name);
    assert!(survives(0));
    drop(held);
    assert!(!survives(0));
    soon(theirs.closed()).await;
}
