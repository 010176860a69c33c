//! Resolves host names in the background, and remembers the last good answer for each.
//!
//! The system's resolver blocks and cannot be cancelled. So each lookup runs on its own thread, at most one per name,
//! and all callers share its result. Old addresses are safe to try, because the handshake verifies the peer's name.

use crate::sync::lock;
use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The result of a lookup, good or bad, is reused for this long. It limits the queries for a server that is down.
pub(in crate::net) const FRESH_FOR: Duration = Duration::from_secs(1);

/// A blocking lookup of a host name. The ports in its result are ignored.
type Query = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// A cache of host names. Cheap to clone.
#[derive(Clone)]
pub(in crate::net) struct Resolver {
    query: Arc<Query>,
    hosts: Arc<Mutex<HashMap<String, watch::Sender<Host>>>>,
}

/// The state of one name.
#[derive(Default)]
struct Host {
    /// The last good answer, in order of preference.
    addresses: Vec<SocketAddr>,
    /// Why the last lookup failed, if it did.
    failure: Option<String>,
    finished_at: Option<Instant>,
    is_pending: bool,
}

impl Host {
    /// Marks a lookup as pending and returns true, unless one is pending or has just finished.
    fn begin(&mut self) -> bool {
        let is_fresh = self.finished_at.is_some_and(|at| at.elapsed() < FRESH_FOR);
        let is_due = !self.is_pending && !is_fresh;
        self.is_pending |= is_due;
        is_due
    }

    fn finish(&mut self, host: &str, answer: io::Result<Vec<SocketAddr>>) {
        let failure = match answer {
            Ok(addresses) if addresses.is_empty() => Some("it has no IP address".to_owned()),
            Ok(addresses) => {
                self.addresses = addresses;
                None
            }
            Err(error) => Some(error.to_string()),
        };
        if let (Some(why), None, false) = (&failure, &self.failure, self.addresses.is_empty()) {
            tracing::warn!("cannot resolve {host}, so its last known addresses are used: {why}");
        }
        self.failure = failure;
        self.finished_at = Some(Instant::now());
        self.is_pending = false;
    }
}

impl Resolver {
    /// The system's resolver, shared by the whole process.
    pub(in crate::net) fn system() -> Resolver {
        static SYSTEM: LazyLock<Resolver> =
            LazyLock::new(|| Resolver::new(|host| Ok((host, 0).to_socket_addrs()?.collect())));
        SYSTEM.clone()
    }

    /// A resolver that calls `query` for each lookup.
    pub(in crate::net) fn new(
        query: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Resolver {
        Resolver {
            query: Arc::new(query),
            hosts: Arc::default(),
        }
    }

    /// Starts to resolve `host:port`, unless the host is an IP address or its lookup is pending or fresh.
    pub(in crate::net) fn resolve(&self, address: &str) -> Lookup {
        self.resolve_if(address, Host::begin)
    }

    /// Like [`Resolver::resolve`], but only for a name that has never resolved.
    pub(in crate::net) fn preresolve(&self, address: &str) {
        self.resolve_if(address, |host| host.addresses.is_empty() && host.begin());
    }

    fn resolve_if(&self, address: &str, begin: fn(&mut Host) -> bool) -> Lookup {
        if let Ok(address) = address.parse::<SocketAddr>() {
            return Lookup::constant(vec![address], None);
        }
        let parts = address.rsplit_once(':');
        let Some((host, Ok(port))) = parts.map(|(host, port)| (host, port.parse())) else {
            return Lookup::constant(Vec::new(), Some("expected HOST:PORT".to_owned()));
        };
        let state = {
            let mut hosts = lock(&self.hosts);
            hosts.entry(host.to_owned()).or_default().clone()
        };
        if state.send_if_modified(begin) {
            self.spawn(host, &state);
        }
        Lookup {
            host: state.subscribe(),
            port,
        }
    }

    /// Uses a plain thread, because a hung lookup in Tokio's blocking pool would delay the runtime's shutdown.
    fn spawn(&self, host: &str, state: &watch::Sender<Host>) {
        let lookup = {
            let query = Arc::clone(&self.query);
            let host = host.to_owned();
            let state = state.clone();
            move || {
                let answer = query(&host);
                state.send_modify(|state| state.finish(&host, answer));
            }
        };
        let thread = std::thread::Builder::new().name("resolver".to_owned());
        if let Err(error) = thread.spawn(lookup) {
            state.send_modify(|state| state.finish(host, Err(error)));
        }
    }
}

/// A view of the addresses of one `host:port`, which a pending lookup may still update.
pub(in crate::net) struct Lookup {
    host: watch::Receiver<Host>,
    port: u16,
}

impl Lookup {
    fn constant(addresses: Vec<SocketAddr>, failure: Option<String>) -> Lookup {
        let port = addresses.first().map_or(0, SocketAddr::port);
        let (_, host) = watch::channel(Host {
            addresses,
            failure,
            ..Host::default()
        });
        Lookup { host, port }
    }

    /// The last good addresses, in order of preference. Empty if the name has never resolved.
    pub(in crate::net) fn addresses(&self) -> Vec<SocketAddr> {
        let mut addresses = self.host.borrow().addresses.clone();
        for address in &mut addresses {
            address.set_port(self.port);
        }
        addresses
    }

    /// Why the last finished lookup failed, if it did.
    pub(in crate::net) fn failure(&self) -> Option<String> {
        self.host.borrow().failure.clone()
    }

    /// Waits until no lookup is pending. Cancel-safe.
    pub(in crate::net) async fn finished(&mut self) {
        // Only a constant lookup has no sender, and it is never pending.
        let _constant = self.host.wait_for(|host| !host.is_pending).await;
    }
}
