//! Tests of connections to host names, with a mock resolver.

use super::*;
use crate::error::Code;
use crate::net::connect::resolver::{FRESH_FOR, Resolver};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::time::{sleep, timeout};

/// A resolver that gives the same answer for every name.
#[derive(Default)]
struct Dns {
    /// Lookups fail while this is empty.
    hosts: Mutex<Vec<&'static str>>,
    hangs: AtomicBool,
    lookups: AtomicUsize,
}

impl Dns {
    fn start(hosts: &[&'static str]) -> (Arc<Dns>, Dial) {
        let dns = Arc::new(Dns::default());
        dns.set(hosts);
        let asked = Arc::clone(&dns);
        let resolver = Resolver::new(move |_| asked.lookup());
        (dns, Peers::with(client(), None, resolver).into())
    }

    fn set(&self, hosts: &[&'static str]) {
        *self.hosts.lock().unwrap() = hosts.to_vec();
    }

    fn hang(&self, hangs: bool) {
        self.hangs.store(hangs, Ordering::SeqCst);
    }

    fn lookups(&self) -> usize {
        self.lookups.load(Ordering::SeqCst)
    }

    fn lookup(&self) -> std::io::Result<Vec<SocketAddr>> {
        self.lookups.fetch_add(1, Ordering::SeqCst);
        while self.hangs.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(5));
        }
        let hosts = self.hosts.lock().unwrap();
        let address = |host: &&str| SocketAddr::new(host.parse().unwrap(), 0);
        if hosts.is_empty() {
            Err(std::io::Error::other("SERVFAIL"))
        } else {
            Ok(hosts.iter().map(address).collect())
        }
    }
}

/// Starts metaserver 1 on 127.0.0.1, and returns it with its `host:port`.
fn named_server() -> (Endpoint, String) {
    let (server, address) = server(&meta(1));
    serve_echo(server.clone());
    (server, format!("meta.test:{}", address.port()))
}

/// Connects, retrying as every caller does.
async fn reach(dial: &Dial, address: &str) -> Peer {
    let connected = async {
        loop {
            match dial.get(&meta(1), address).await {
                Ok(peer) => return peer,
                Err(_) => sleep(Duration::from_millis(20)).await,
            }
        }
    };
    soon(connected).await
}

#[tokio::test]
async fn an_open_connection_needs_no_lookup() {
    let (_server, address) = named_server();
    let (dns, dial) = Dns::start(&["127.0.0.1"]);
    reach(&dial, &address).await;
    dns.set(&[]);
    sleep(FRESH_FOR).await;
    dial.get(&meta(1), &address).await.unwrap();
    assert_eq!(dns.lookups(), 1);
}

#[tokio::test]
async fn the_last_good_address_is_used_while_dns_fails_or_hangs() {
    let (_server, address) = named_server();
    let (dns, dial) = Dns::start(&["127.0.0.1"]);
    let mut peer = reach(&dial, &address).await;
    dns.set(&[]);
    for hangs in [false, true] {
        let lookups = dns.lookups();
        dns.hang(hangs);
        peer.connection.close("test");
        sleep(FRESH_FOR + Duration::from_millis(200)).await;
        peer = reach(&dial, &address).await;
        // The lookup runs on its own thread, which may start after the connection is made.
        soon(async {
            while dns.lookups() == lookups {
                dial.anew(&meta(1), &address).await.unwrap();
            }
        })
        .await;
        // Less than the 12 s for which only a first lookup is awaited.
        let limit = Duration::from_secs(10);
        timeout(limit, dial.anew(&meta(1), &address))
            .await
            .unwrap()
            .unwrap();
    }
    dns.hang(false);
}

#[tokio::test]
async fn one_lookup_and_the_handshake_outlive_all_their_callers() {
    let (_server, address) = named_server();
    let (dns, dial) = Dns::start(&["127.0.0.1"]);
    dns.hang(true);
    let short = Duration::from_millis(10);
    for id in 1..=20 {
        let name = meta(id);
        assert!(timeout(short, dial.get(&name, &address)).await.is_err());
        assert!(timeout(short, dial.anew(&name, &address)).await.is_err());
    }
    assert_eq!(dns.lookups(), 1);
    dns.hang(false);
    let connected = async {
        while dial.connected(&meta(1)).is_none() {
            sleep(short).await;
        }
    };
    soon(connected).await;
}

#[tokio::test]
async fn a_host_that_has_moved_is_found() {
    let (old, address) = named_server();
    let (dns, dial) = Dns::start(&["127.0.0.1"]);
    let peer = reach(&dial, &address).await;
    let moved = SocketAddr::from(([127, 0, 0, 2], old.local_addr().unwrap().port()));
    serve_echo(Endpoint::server(identity(&meta(1)), moved, |_, _| true).unwrap());
    old.close("moved").await;
    soon(peer.connection.closed()).await;
    dns.set(&["127.0.0.2"]);
    sleep(FRESH_FOR).await;
    let peer = reach(&dial, &address).await;
    assert_eq!(peer.connection.remote_address(), moved);
}

#[tokio::test]
async fn dead_addresses_do_not_starve_a_live_one() {
    let (server, address) = named_server();
    let port = server.local_addr().unwrap().port();
    let _silent = std::net::UdpSocket::bind(("127.0.0.2", port)).unwrap();
    // Fails on a host without IPv6, where the address is dead anyway.
    let _silent_v6 = std::net::UdpSocket::bind(("::1", port));
    let (_dns, dial) = Dns::start(&["::1", "127.0.0.2", "127.0.0.3", "127.0.0.1"]);
    // Tried one after another, the silent addresses alone would exceed this timeout.
    let peer = reach(&dial, &address).await;
    assert_eq!(
        peer.connection.remote_address(),
        server.local_addr().unwrap()
    );
}

#[tokio::test]
async fn a_name_that_never_resolved_is_reported_with_the_cause() {
    let (_dns, dial) = Dns::start(&[]);
    let error = dial.get(&meta(1), "meta.test:1").await.unwrap_err();
    assert_eq!(error.code, Code::Unreachable);
    for part in ["meta.test:1", "SERVFAIL", "DNS settings"] {
        assert!(error.text.contains(part), "{error}");
    }
}

#[tokio::test]
async fn a_rejection_is_reported_rather_than_a_closed_port() {
    let (_server, address) = named_server();
    let (_dns, dial) = Dns::start(&["127.0.0.3", "127.0.0.1"]);
    let error = soon(dial.anew(&meta(2), &address)).await.unwrap_err();
    assert_eq!(error.code, Code::OtherServer, "{error}");
}
