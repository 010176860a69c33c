//! Decides when a peer is reached through a [relay](crate::net::relay), and through which.
//!
//! A relayed connection replaces a direct one only on evidence against the link: the peer has answered through the
//! relay both before and after probes of its address that got no reply. A peer that is dead, overloaded or restarting
//! never gives that evidence. A search costs the peer handshakes, so one that has stalled recently gets more time first.

use super::peers::Peers;
use super::probe::{Listener, who_listens};
use crate::identity::PeerName;
use crate::net::connection::Connection;
use crate::net::liveness::LIVENESS_DATAGRAMS;
use crate::net::relay;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// A request or a handshake that takes this long makes its path suspect. Probes also wait this long, or some round trips.
pub(in crate::net) const SUSPECT_AFTER: Duration = Duration::from_millis(300);
const ROUND_TRIPS: u32 = 4;

/// The probes of an address within that time.
const PROBES: u32 = 6;

/// The interval between checks for a direct connection.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// The limit on the relays that one search tries, and the head start of each over the next.
const RELAYS_MAX: usize = 8;
const HEAD_START: Duration = Duration::from_millis(100);

/// With fewer connected servers than this, a search also dials those that a relay suggests.
const RELAYS_WANTED: usize = 4;

/// The timeout of one search, and the pause after it.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
const SEARCH_PAUSE: Duration = Duration::from_millis(500);

/// The limit on a [`GracePeriod`], and how long it applies after a stall.
const GRACE_MAX: Duration = Duration::from_secs(3);
const GRACE_APPLIES_FOR: Duration = Duration::from_secs(20);

/// The silence that a server may keep before a search starts: twice its longest recent stall.
#[derive(Default)]
pub(super) struct GracePeriod {
    len: Duration,
    renewed_at: Option<Instant>,
}

impl GracePeriod {
    fn current(&self) -> Duration {
        match self.renewed_at {
            Some(at) if at.elapsed() < GRACE_APPLIES_FOR => self.len,
            _ => Duration::ZERO,
        }
    }

    /// Records a silence after which the server answered directly. A much shorter one does not renew the period.
    fn record_stall(&mut self, stall: Duration) {
        let current = self.current();
        let needed = GRACE_MAX.min(2 * stall);
        if needed >= current / 2 {
            self.len = needed.max(current);
            self.renewed_at = Some(Instant::now());
        }
    }
}

fn timeout_on(connection: &Connection) -> Duration {
    SUSPECT_AFTER.max(ROUND_TRIPS * connection.stats().path.min_rtt)
}

/// Whether a server answers at any of the addresses within `limit`.
async fn answers_directly(addresses: &[SocketAddr], limit: Duration) -> bool {
    let ask = |address: &SocketAddr| who_listens(*address, limit / PROBES);
    let answers = FuturesUnordered::from_iter(addresses.iter().map(ask));
    let answered = answers.any(|listener| async move { matches!(listener, Listener::Quic) });
    timeout(limit, answered).await.unwrap_or(false)
}

impl Peers {
    /// Connects to a server through the first of the connected servers that reaches it. Cancel-safe.
    pub(in crate::net) async fn connect_relayed(&self, name: &PeerName) -> Option<Connection> {
        let searching = async {
            let mut tried = Vec::new();
            let mut attempts = FuturesUnordered::new();
            loop {
                // Further servers may have connected in the meantime.
                let mut relays = self.relays_to(name);
                relays.retain(|relay| !tried.contains(relay.peer()));
                // One of the target's role comes first, which keeps file data away from the metaservers.
                let rank =
                    |relay: &Connection| (relay.peer().role != name.role, rand::random::<u32>());
                let next = relays.into_iter().min_by_key(rank);
                if let Some(relay) = next.filter(|_| tried.len() < RELAYS_MAX) {
                    tried.push(relay.peer().clone());
                    attempts
                        .push(async move { relay::connect(self.endpoint(), &relay, name).await });
                }
                match timeout(HEAD_START, attempts.next()).await {
                    Ok(Some(Ok(Ok(connection)))) => return Some(connection),
                    Ok(Some(Ok(Err(others)))) if self.relays_to(name).len() < RELAYS_WANTED => {
                        for (other, address) in others {
                            self.attempt_at(&other, &address);
                        }
                        sleep(HEAD_START).await;
                    }
                    Ok(None) => return None,
                    _ => {}
                }
            }
        };
        timeout(SEARCH_TIMEOUT, searching).await.ok()?
    }

    /// Returns a relayed connection if the server works and its address does not.
    async fn bypass(&self, name: &PeerName, address: &str) -> Option<Connection> {
        let addresses = self.resolver().resolve(address).addresses();
        if addresses.is_empty() {
            return None;
        }
        let relayed = self.connect_relayed(name).await?;
        let limit = timeout_on(&relayed);
        if answers_directly(&addresses, limit).await {
            return None;
        }
        timeout(2 * limit, relayed.ping()).await.ok()?;
        (!relayed.is_closed()).then_some(relayed)
    }

    /// Replaces a missing or silent connection with a relayed one, if the link is the cause. The search ends as soon as
    /// the server is heard directly.
    pub(super) async fn reroute(&self, name: &PeerName, address: &str) {
        let suspect = self.connected(name).map(|peer| peer.connection);
        let recovered = async {
            match &suspect {
                Some(suspect) => {
                    let pinged_at = Instant::now();
                    suspect.ping().await;
                    if !suspect.is_closed() {
                        self.with_grace(name, |grace| grace.record_stall(pinged_at.elapsed()));
                    }
                }
                None => {
                    while self.connected(name).is_none() {
                        sleep(CHECK_EVERY).await;
                    }
                }
            }
        };
        let bypassed = async {
            let Some(suspect) = &suspect else {
                // The next caller starts the next search.
                let relayed = self.bypass(name, address).await;
                if relayed.is_none() {
                    sleep(SEARCH_PAUSE).await;
                }
                return relayed;
            };
            loop {
                // The count starts later, because a server that cannot hear us retransmits many datagrams within seconds.
                let grace = self.with_grace(name, |grace| grace.current());
                if let Some(extra) = grace.checked_sub(timeout_on(suspect)) {
                    sleep(extra).await;
                }
                let received = || suspect.stats().udp_rx.datagrams;
                let before = received();
                // On a slow link, acknowledgements and probes queue behind the server's data.
                let is_silent = || received() < before + LIVENESS_DATAGRAMS;
                sleep(timeout_on(suspect)).await;
                if is_silent()
                    && let Some(relayed) = self.bypass(name, address).await
                    && is_silent()
                {
                    return Some(relayed);
                }
                sleep(SEARCH_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            () = recovered => {}
            relayed = bypassed => if let Some(relayed) = relayed {
                tracing::info!("{name} does not answer at {address}: another server relays to it");
                if let Some(suspect) = &suspect {
                    suspect.close("its link is broken");
                }
                self.insert(relayed, address);
            }
        }
    }
}
