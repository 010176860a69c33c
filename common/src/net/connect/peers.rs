//! A cache of connections to peers, established on first use.

use super::race::Race;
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
use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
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
    slots: Mutex<HashMap<PeerName, Slot>>,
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

    pub(in crate::net) fn with(
        endpoint: Endpoint,
        kind: Option<StreamType>,
        resolver: Resolver,
    ) -> Peers {
        Peers {
            inner: Arc::new(Inner {
                endpoint,
                resolver,
                kind,
                slots: Mutex::default(),
            }),
        }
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
        if let Some(peer) = self.for_use(name) {
            return Ok(peer);
        }
        self.wait_for_attempt(name, address).await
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

    /// Like [`Peers::attempt_at`], and falls back to the suggested addresses in the background.
    pub(in crate::net) fn attempt(&self, name: &PeerName, address: &str) -> Attempt {
        let attempt = self.attempt_at(name, address);
        let suggested = self.slots().get(name).map(|slot| slot.suggested.clone());
        let mut others = suggested.unwrap_or_default();
        others.retain(|other| other != address);
        if !others.is_empty() {
            let (peers, name, mut first) = (self.clone(), name.clone(), attempt.clone());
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
    fn attempt_at(&self, name: &PeerName, address: &str) -> Attempt {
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
        let (peers, name, address) = (self.clone(), name.clone(), address.to_owned());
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
        let mut slots = self.slots();
        let slot = slots.entry(name.clone()).or_default();
        // An attempt at another address may have finished first.
        if let Some(peer) = slot.connected() {
            return Ok(peer);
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
        Ok(slot.peer.insert(peer).clone())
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
