//! Connects to the first of a host's addresses that answers ("Happy Eyeballs", RFC 8305).
//!
//! The last known addresses are tried at once, while the name is looked up again. New addresses join the race when the
//! lookup finishes. So a slow or failing resolver delays nothing, and a host that has moved is still found.

use super::resolver::{Lookup, Resolver};
use crate::error::{Code, Error, Result};
use crate::identity::PeerName;
use crate::net::connection::Connection;
use crate::net::endpoint::Endpoint;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How long to wait for a name that has never resolved. glibc asks its second name server after 5 s.
const FIRST_LOOKUP_WAIT: Duration = Duration::from_secs(12);

/// How long to wait for the lookup after all known addresses have failed. A later answer serves the next attempt.
const REFRESH_WAIT: Duration = Duration::from_millis(200);

/// The head start of each address over the next one, and the pause before a failed address is tried again.
const HEAD_START: Duration = Duration::from_millis(200);

/// One attempt to connect to a peer at `host:port`.
pub(in crate::net) struct Race<'a> {
    name: &'a PeerName,
    address: &'a str,
    lookup: Lookup,
}

impl<'a> Race<'a> {
    /// Starts the lookup, and waits for it only if no address is known. Cancel-safe: the lookup continues.
    ///
    /// # Errors
    /// `Unreachable` if the name has never resolved.
    pub(in crate::net) async fn resolve(
        resolver: &Resolver,
        name: &'a PeerName,
        address: &'a str,
    ) -> Result<Race<'a>> {
        let mut lookup = resolver.resolve(address);
        if lookup.addresses().is_empty() {
            let _late = timeout(FIRST_LOOKUP_WAIT, lookup.finished()).await;
        }
        if lookup.addresses().is_empty() {
            let late = || format!("no answer within {} s", FIRST_LOOKUP_WAIT.as_secs());
            let why = lookup.failure().unwrap_or_else(late);
            let text = format!(
                "cannot resolve {address}, the address of {name}: {why}; check the host name and this machine's DNS settings"
            );
            return Err(Error::new(Code::Unreachable, text));
        }
        Ok(Race {
            name,
            address,
            lookup,
        })
    }

    /// Returns the first connection that succeeds. `preferred` starts first if it is among the addresses. Cancel-safe.
    ///
    /// # Errors
    /// As [`Endpoint::connect`], once every address has failed.
    pub(in crate::net) async fn connect(
        mut self,
        endpoint: &Endpoint,
        preferred: Option<SocketAddr>,
    ) -> Result<Connection> {
        let mut handshakes = JoinSet::new();
        let name = self.name;
        let start = |handshakes: &mut JoinSet<_>, address: SocketAddr, delay: Duration| {
            let endpoint = endpoint.clone();
            let name = name.clone();
            handshakes.spawn(async move {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                (address, endpoint.connect(address, &name).await)
            });
        };
        let mut started = Vec::new();
        let mut errors = HashMap::new();
        let mut next_at = Instant::now();
        let mut is_refreshed = false;
        loop {
            let mut addresses = self.lookup.addresses();
            addresses.sort_by_key(|address| Some(*address) != preferred);
            if addresses.iter().all(|address| errors.contains_key(address)) {
                if is_refreshed {
                    return Err(self.failed(&addresses, errors));
                }
                let _late = timeout(REFRESH_WAIT, self.lookup.finished()).await;
                is_refreshed = true;
                continue;
            }
            let mut next = addresses.into_iter().find(|at| !started.contains(at));
            if let Some(address) = next.take_if(|_| next_at <= Instant::now()) {
                started.push(address);
                start(&mut handshakes, address, Duration::ZERO);
                next_at = Instant::now() + HEAD_START;
                continue;
            }
            tokio::select! {
                Some(ended) = handshakes.join_next() => match ended {
                    Ok((_, Ok(connection))) => return Ok(connection),
                    // The peer itself has refused, and would do so at any address.
                    Ok((_, Err(error))) if matches!(error.code, Code::WrongRole | Code::TooNew) => {
                        return Err(error);
                    }
                    Ok((address, Err(error))) => {
                        errors.insert(address, error);
                        next_at = Instant::now();
                        // A server that is restarting must not have to wait until a silent address times out.
                        start(&mut handshakes, address, HEAD_START);
                    }
                    Err(error) => return Err(Error::bug(format!("cannot connect to {name}: {error}"))),
                },
                () = sleep_until(next_at), if next.is_some() => {}
                () = self.lookup.finished(), if !is_refreshed => is_refreshed = true,
            }
        }
    }

    /// Picks the most informative error: a rejection if there is one, otherwise that of the first address.
    fn failed(&self, addresses: &[SocketAddr], mut errors: HashMap<SocketAddr, Error>) -> Error {
        let errors = addresses.iter().filter_map(|at| errors.remove(at));
        let error = errors.min_by_key(|error| error.code == Code::Unreachable);
        let mut error = error.unwrap_or_else(|| Error::bug("a host name resolved to no address"));
        if let Some(why) = self.lookup.failure() {
            error.text.push_str(&format!(
                " (this is the last known address of {}, which cannot be resolved now: {why})",
                self.address
            ));
        }
        error
    }
}
