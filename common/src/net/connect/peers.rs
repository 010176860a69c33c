//! A cache of connections to peers, established on first use.

use super::race::Race;
use super::reroute::{GracePeriod, SUSPECT_AFTER};
use super::resolver::Resolver;
use crate::error::{Code, Error, Result};
use crate::identity::{PeerName, Role};
use crate::net::SyncFuture;
use crate::net::connection::{Connection, StreamType};
use crate::net::endpoint::Endpoint;
use crate::net::liveness::Asking;
use crate::net::streams::request::Requests;
use crate::sync::lock;
use crate::task;
use crate::wire::Revision;
use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// After a failure, callers get the same error for this long instead of a new attempt.
const BACK_OFF: Duration = Duration::from_millis(200);

/// How long a caller waits for a handshake. The handshake continues in the background for later callers. An
/// unplugged or paused server therefore costs a writer one second rather than the full five, while handshakes
/// that take three seconds under 33 % packet loss still complete.
const HANDSHAKE_WAIT: Duration = Duration::from_secs(1);

/// The head start of a caller's address over the suggested ones.
const SUGGESTED_AFTER: Duration = Duration::from_millis(500);

/// The limit on the suggested addresses of one peer. The oldest is dropped.
const SUGGESTED_MAX: usize = 8;

/// The least interval between attempts to replace a relayed connection with a direct one.
const DIRECT_RETRY_EVERY: Duration = Duration::from_secs(1);

/// A peer that is connected. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The connection, on which callers open their own streams.
    pub connection: Connection,
    /// The shared request stream.
    pub requests: Requests,
    pub(in crate::net) asking: Arc<Asking>,
}

impl Peer {
    /// Whether the connection or its request stream has ended.
    pub fn is_closed(&self) -> bool {
        self.connection.is_closed() || self.requests.is_closed()
    }

    /// The smoothed round-trip time that QUIC has measured on the connection.
    pub fn round_trip(&self) -> Duration {
        self.connection.round_trip()
    }
}

/// A cache of peers. Cheap to clone.
#[derive(Clone)]
pub struct Peers {
    inner: Arc<Inner>,
}

struct Inner {
    endpoint: Endpoint,
    resolver: Resolver,
    kind: Option<StreamType>,
    /// Whether a server whose link is broken is [rerouted](super::reroute).
    uses_relays: bool,
    slots: Mutex<HashMap<PeerName, Slot>>,
}

impl Inner {
    fn new(endpoint: Endpoint, kind: Option<StreamType>, resolver: Resolver) -> Inner {
        Inner {
            endpoint,
            resolver,
            kind,
            uses_relays: false,
            slots: Mutex::default(),
        }
    }
}

/// The state of one peer.
#[derive(Default)]
struct Slot {
    /// The latest connection, which may be closed.
    peer: Option<Peer>,
    /// Running and recently failed attempts, by `host:port`. One to an outdated address does not delay another.
    attempts: HashMap<String, Attempt>,
    /// Further addresses at which the peer may be, the newest first.
    suggested: Vec<String>,
    /// Whether no caller has asked for it since the last [`Peers::drop_unused`].
    is_unused: bool,
    /// The task that looks for a relay.
    rerouting: Option<JoinHandle<()>>,
    grace: GracePeriod,
    /// When the peer was last dialled although it has a relayed connection.
    retried_at: Option<Instant>,
}

impl Slot {
    fn connected(&self) -> Option<Peer> {
        self.peer.as_ref().filter(|peer| !peer.is_closed()).cloned()
    }
}

/// A task that connects to a peer, watched by all callers.
type Attempt = watch::Receiver<Progress>;

/// The state of an [`Attempt`].
pub(in crate::net) enum Progress {
    Resolving,
    Connecting,
    Connected(Peer),
    Failed(Error, Instant),
}

/// Whether a new caller should use this attempt instead of starting another.
fn is_current(attempt: &Attempt) -> bool {
    // The task also ends when its runtime does.
    let is_running = attempt.has_changed().is_ok();
    match &*attempt.borrow() {
        Progress::Resolving | Progress::Connecting => is_running,
        Progress::Connected(peer) => !peer.is_closed(),
        Progress::Failed(_, at) => at.elapsed() < BACK_OFF,
    }
}

impl Peers {
    /// Dials with `endpoint`; request streams are those for the peer's role.
    pub fn new(endpoint: Endpoint) -> Peers {
        Peers::with(endpoint, None, Resolver::system())
    }

    /// As [`Peers::new`], but request streams are of the given kind: Raft has its own.
    pub fn with_stream(endpoint: Endpoint, kind: StreamType) -> Peers {
        Peers::with(endpoint, Some(kind), Resolver::system())
    }

    /// See [`Dial::with_relays`](crate::net::Dial::with_relays).
    pub(in crate::net) fn with_relays(endpoint: Endpoint) -> Peers {
        let inner = Arc::new(Inner {
            uses_relays: true,
            ..Inner::new(endpoint, None, Resolver::system())
        });
        Peers { inner }
    }

    pub(in crate::net) fn with(
        endpoint: Endpoint,
        kind: Option<StreamType>,
        resolver: Resolver,
    ) -> Peers {
        let inner = Arc::new(Inner::new(endpoint, kind, resolver));
        Peers { inner }
    }

    /// The endpoint that dials.
    pub fn endpoint(&self) -> &Endpoint {
        &self.inner.endpoint
    }

    pub(in crate::net) fn resolver(&self) -> &Resolver {
        &self.inner.resolver
    }

    /// The peer of that name, dialled at `address` if it is not connected. Concurrent callers share one attempt, and
    /// each waits a second for it. For 200 ms after a failure they get its error.
    ///
    /// Cancel-safe: the attempt continues without callers.
    ///
    /// # Errors
    /// As [`Endpoint::connect`]; `Unreachable` also when the attempt takes longer than a second.
    pub async fn get(&self, name: &PeerName, address: SocketAddr) -> Result<Peer> {
        match self.for_use(name) {
            Some(peer) => Ok(peer),
            None => self.get_at(name, &address.to_string()).await,
        }
    }

    /// Like [`Peers::get`], for `host:port`. The first lookup of a name does not count against the one-second wait.
    pub(in crate::net) async fn get_at(&self, name: &PeerName, address: &str) -> Result<Peer> {
        let Some(peer) = self.for_use(name) else {
            return self.wait_for_attempt(name, address).await;
        };
        if peer.connection.is_relayed() && self.is_direct_retry_due(name) {
            self.attempt_at(name, address);
        }
        Ok(peer)
    }

    fn is_direct_retry_due(&self, name: &PeerName) -> bool {
        let mut slots = self.slots();
        let retried_at = &mut slots.entry(name.clone()).or_default().retried_at;
        let is_due = retried_at.is_none_or(|at| at.elapsed() >= DIRECT_RETRY_EVERY);
        if is_due {
            *retried_at = Some(Instant::now());
        }
        is_due
    }

    #[inline(never)]
    fn wait_for_attempt<'a>(
        &'a self,
        name: &'a PeerName,
        address: &'a str,
    ) -> SyncFuture<'a, Result<Peer>> {
        Box::pin(async move {
            let mut attempt = self.attempt(name, address);
            let is_resolved = |now: &Progress| !matches!(now, Progress::Resolving);
            let has_ended =
                |now: &Progress| is_resolved(now) && !matches!(now, Progress::Connecting);
            // The result is read from the attempt's state below, however these waits end.
            drop(attempt.wait_for(is_resolved).await);
            drop(tokio::time::timeout(HANDSHAKE_WAIT, attempt.wait_for(has_ended)).await);
            match &*attempt.borrow() {
                Progress::Connected(peer) => Ok(peer.clone()),
                Progress::Failed(error, _) => Err(error.clone()),
                Progress::Resolving | Progress::Connecting => {
                    let text = format!(
                        "{name} at {address} has not answered within {} ms",
                        HANDSHAKE_WAIT.as_millis()
                    );
                    Err(Error::new(Code::Unreachable, text))
                }
            }
        })
    }

    pub(in crate::net) fn connected(&self, name: &PeerName) -> Option<Peer> {
        self.slots().get(name)?.connected()
    }

    fn for_use(&self, name: &PeerName) -> Option<Peer> {
        let mut slots = self.slots();
        let slot = slots.get_mut(name)?;
        slot.is_unused = false;
        slot.connected()
    }

    /// See [`Dial::drop_unused`](crate::net::Dial::drop_unused).
    pub(in crate::net) fn drop_unused(&self, kept: usize, release: &dyn Fn(&PeerName)) {
        let mut slots = self.slots();
        let open: Vec<_> = slots
            .iter_mut()
            .filter(|(name, slot)| name.role == Role::Dataserver && slot.connected().is_some())
            .collect();
        let mut count = open.len();
        for (name, slot) in open {
            if std::mem::replace(&mut slot.is_unused, true) && count > kept {
                release(name);
                slot.attempts.clear();
                let dropped = slot
                    .peer
                    .take_if(|peer| Arc::strong_count(&peer.asking) == 1);
                count -= usize::from(dropped.is_some());
            }
        }
    }

    pub(in crate::net) fn last_address(&self, name: &PeerName) -> Option<SocketAddr> {
        let slots = self.slots();
        Some(slots.get(name)?.peer.as_ref()?.connection.remote_address())
    }

    pub(in crate::net) fn suggest(&self, name: &PeerName, address: &str) {
        let mut slots = self.slots();
        let suggested = &mut slots.entry(name.clone()).or_default().suggested;
        suggested.retain(|known| known != address);
        suggested.insert(0, address.to_owned());
        suggested.truncate(SUGGESTED_MAX);
    }

    /// The connections to the servers that may relay to `target`.
    pub(super) fn relays_to(&self, target: &PeerName) -> Vec<Connection> {
        let slots = self.slots();
        let others = slots.iter().filter(|(name, _)| *name != target);
        let connections = others.filter_map(|(_, slot)| Some(slot.connected()?.connection));
        connections.filter(Connection::carries_tunnels).collect()
    }

    pub(super) fn with_grace<T>(
        &self,
        name: &PeerName,
        f: impl FnOnce(&mut GracePeriod) -> T,
    ) -> T {
        f(&mut self.slots().entry(name.clone()).or_default().grace)
    }

    /// Starts to look for a relay, unless that is under way. It waits a moment for `attempt`, which may succeed.
    fn start_rerouting(&self, name: &PeerName, address: &str, attempt: Option<Attempt>) {
        let mut slots = self.slots();
        let rerouting = &mut slots.entry(name.clone()).or_default().rerouting;
        if rerouting.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let peers = self.clone();
        let name = name.clone();
        let address = address.to_owned();
        *rerouting = Some(task::spawn(async move {
            if let Some(mut attempt) = attempt {
                // The channel closes when the attempt ends.
                let ended = async { while attempt.changed().await.is_ok() {} };
                let _late = tokio::time::timeout(SUSPECT_AFTER, ended).await;
                let has_answered = matches!(&*attempt.borrow(), Progress::Failed(error, _) if error.code != Code::Unreachable);
                if has_answered || peers.connected(&name).is_some() {
                    return;
                }
            }
            peers.reroute(&name, &address).await;
        }));
    }

    /// Like [`Peers::attempt_at`], and falls back to the suggested addresses and to relays in the background.
    pub(in crate::net) fn attempt(&self, name: &PeerName, address: &str) -> Attempt {
        let attempt = self.attempt_at(name, address);
        if self.inner.uses_relays {
            self.start_rerouting(name, address, Some(attempt.clone()));
        }
        let suggested = self.slots().get(name).map(|slot| slot.suggested.clone());
        let mut others = suggested.unwrap_or_default();
        others.retain(|other| other != address);
        if !others.is_empty() {
            let peers = self.clone();
            let name = name.clone();
            let mut first = attempt.clone();
            task::spawn(async move {
                // The channel closes when the attempt ends.
                let ended = async { while first.changed().await.is_ok() {} };
                let _late = tokio::time::timeout(SUGGESTED_AFTER, ended).await;
                if peers.connected(&name).is_none() {
                    for other in &others {
                        peers.attempt_at(&name, other);
                    }
                }
            });
        }
        attempt
    }

    /// Returns the current attempt to connect at `address`, and starts one if there is none.
    pub(super) fn attempt_at(&self, name: &PeerName, address: &str) -> Attempt {
        let (progress, attempt) = watch::channel(Progress::Resolving);
        {
            let mut slots = self.slots();
            let attempts = &mut slots.entry(name.clone()).or_default().attempts;
            attempts.retain(|_, attempt| is_current(attempt));
            if let Some(current) = attempts.get(address) {
                return current.clone();
            }
            attempts.insert(address.to_owned(), attempt.clone());
        }
        let peers = self.clone();
        let name = name.clone();
        let address = address.to_owned();
        task::spawn(async move {
            let ended = match peers.connect(&name, &address, &progress).await {
                Ok(peer) => Progress::Connected(peer),
                Err(error) => Progress::Failed(error, Instant::now()),
            };
            progress.send_replace(ended);
        });
        attempt
    }

    async fn connect(
        &self,
        name: &PeerName,
        address: &str,
        progress: &watch::Sender<Progress>,
    ) -> Result<Peer> {
        let race = Race::resolve(self.resolver(), name, address).await?;
        progress.send_replace(Progress::Connecting);
        let preferred = self.last_address(name);
        let connection = race.connect(self.endpoint(), preferred).await?;
        Ok(self.insert(connection, address))
    }

    /// Caches a new connection, unless the peer has one that is as good. Returns the cached peer.
    pub(super) fn insert(&self, connection: Connection, address: &str) -> Peer {
        let name = connection.peer().clone();
        let mut slots = self.slots();
        let slot = slots.entry(name.clone()).or_default();
        if let Some(peer) = slot.connected() {
            if connection.is_relayed() || !peer.connection.is_relayed() {
                return peer;
            }
            // Transfers of data may finish on the relayed connection. An invalidation stream must move with the requests.
            if name.role == Role::Metaserver {
                peer.connection.close("the direct link works again");
            }
        }
        if self.inner.uses_relays && connection.revision() >= Revision::V6 {
            let inner = Arc::downgrade(&self.inner);
            let name = name.clone();
            let address = address.to_owned();
            connection.on_suspicion(move || {
                if let Some(inner) = inner.upgrade() {
                    Peers { inner }.start_rerouting(&name, &address, None);
                }
            });
        }
        let kind = self.inner.kind.unwrap_or(match name.role {
            Role::Metaserver => StreamType::MetaRequests,
            Role::Dataserver => StreamType::DataRequests,
            Role::User | Role::Join => StreamType::Push,
        });
        let peer = Peer {
            requests: Requests::new(&connection, kind),
            connection,
            asking: Arc::default(),
        };
        slot.peer.insert(peer).clone()
    }

    fn slots(&self) -> std::sync::MutexGuard<'_, HashMap<PeerName, Slot>> {
        lock(&self.inner.slots)
    }
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Peers({} known)", self.slots().len())
    }
}
