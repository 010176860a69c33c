//! The acceptor's side of a handshake, and the limits on unauthenticated peers.

use super::CONNECT_TIMEOUT;
use super::backlog::{Backlog, handshakes_max, is_of_server};
use super::handshake::{WELCOME, peer_of, refused_by_peer, send_greeting};
use super::settings::SharedSettings;
use crate::computer::Computer;
use crate::error::{Code, Error, Result};
use crate::identity::{PeerName, Role};
use crate::ids::ProcessNumber;
use crate::net::admission::Gate;
use crate::net::connection::{Connection, EndCode, Route, canonical, negotiated_revision};
use crate::net::distance::{self, LargeWindows};
use crate::net::profile::{Link, LinkProfile};
use crate::net::socket::Sockets;
use crate::net::streams::hello::Hello;
use crate::sync::lock;
use crate::task;
use crate::wire::Revision;
use quinn::Incoming;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;

/// One in this many places of the backlog has a turn. Other tasks wait behind the signatures of those handshakes only.
const PLACES_PER_TURN: usize = 16;

/// A slow or distant client gives up its turn after this long, and continues without. No client waits a second for one.
const TURN: Duration = Duration::from_millis(50);

/// With this many in progress, a dialer must first prove that it receives at its address (RFC 9000 §8.1.2), so that
/// spoofed addresses cost no memory.
pub(in crate::net) const HANDSHAKES_TRUSTED: usize = 64;

/// The limit on an endpoint's connections. The leader has one per mount.
const CONNECTIONS_MAX: usize = 131_072;

/// Decides by name and certificate hash whether a peer may connect.
type Allow = Box<dyn Fn(&PeerName, &[u8; 32]) -> bool + Send + Sync>;

/// Runs the handshakes of all sockets of one endpoint, under common limits.
pub(super) struct Acceptor {
    process: ProcessNumber,
    settings: SharedSettings,
    allow: Allow,
    gate: Arc<Gate>,
    finished: mpsc::Sender<Connection>,
    trusted: Arc<Semaphore>,
    backlog: Mutex<Backlog>,
    turns: Semaphore,
    large_windows: LargeWindows,
}

impl Acceptor {
    pub(super) fn new(
        process: ProcessNumber,
        settings: SharedSettings,
        allow: Allow,
        gate: Arc<Gate>,
        finished: mpsc::Sender<Connection>,
    ) -> Acceptor {
        let places = handshakes_max(Computer::current());
        Acceptor {
            process,
            settings,
            allow,
            gate,
            finished,
            trusted: Arc::new(Semaphore::new(HANDSHAKES_TRUSTED)),
            backlog: Mutex::new(Backlog::new(places)),
            turns: Semaphore::new(places / PLACES_PER_TURN),
            large_windows: LargeWindows::default(),
        }
    }

    /// Starts one task per socket.
    pub(super) fn start(self: &Arc<Self>, sockets: &Sockets) -> Vec<JoinHandle<()>> {
        let start = |quic: &quinn::Endpoint| {
            let acceptor = Arc::clone(self);
            let quic = quic.clone();
            let sockets = sockets.clone();
            task::spawn(async move {
                while let Some(incoming) = quic.accept().await {
                    if sockets.open_connections() < CONNECTIONS_MAX {
                        acceptor.begin_handshake(incoming, Route::Direct)
                    } else {
                        incoming.refuse()
                    }
                }
            })
        };
        sockets.all().iter().map(start).collect()
    }

    pub(super) fn begin_handshake(self: &Arc<Self>, incoming: Incoming, route: Route) {
        let permit = Arc::clone(&self.trusted).try_acquire_owned().ok();
        if permit.is_none() && !incoming.remote_address_validated() && incoming.may_retry() {
            if let Err(error) = incoming.retry() {
                tracing::debug!(%error, "an address could not be validated");
            }
            return;
        }
        let remote = canonical(incoming.remote_address());
        let now = Instant::now();
        let is_server = is_of_server(&incoming.orig_dst_cid());
        let mut backlog = lock(&self.backlog);
        if !backlog.admit(remote.ip(), is_server, now) {
            drop(backlog);
            // The client gets `Overloaded`, and backs off.
            return incoming.refuse();
        }
        let acceptor = Arc::clone(self);
        let task = task::spawn(async move {
            let welcome = acceptor.welcome_in_turn(incoming, route, is_server);
            let result = tokio::time::timeout(CONNECT_TIMEOUT, welcome).await;
            drop(permit);
            match result {
                Ok(Ok(connection)) => {
                    tracing::debug!(peer = %connection.peer(), %remote, "connected");
                    // If the endpoint is gone, dropping the connection closes it.
                    let _closed = acceptor.finished.send(connection).await;
                }
                Ok(Err(error)) => tracing::info!(%remote, %error, "refused a peer"),
                Err(_) => tracing::debug!(%remote, "handshake timed out"),
            }
        });
        backlog.push(task.abort_handle(), remote.ip(), now);
    }

    /// Runs a handshake. That of a client waits for a turn first.
    async fn welcome_in_turn(
        &self,
        incoming: Incoming,
        route: Route,
        is_server: bool,
    ) -> Result<Connection> {
        let mut welcome = pin!(self.welcome(incoming, route));
        if !is_server {
            let _turn = self.turns.acquire().await;
            if let Ok(ended) = tokio::time::timeout(TURN, &mut welcome).await {
                return ended;
            }
        }
        welcome.await
    }

    async fn welcome(&self, incoming: Incoming, route: Route) -> Result<Connection> {
        let settings = self.settings.get();
        let remote = incoming.remote_address();
        let role = settings.identity.name().role;
        let profile = LinkProfile::of_incoming(remote.ip(), incoming.local_ip());
        let mut link = Link::to(remote, profile, role);
        let large_windows = match role {
            Role::Dataserver => self.large_windows.grant(&incoming.orig_dst_cid()),
            _ => None,
        };
        if large_windows.is_some() {
            link.stream_window = distance::WINDOW_MAX;
        }
        let quic = incoming
            .accept_with(settings.accept_on(link))
            .map_err(refused_by_peer)?
            .await
            .map_err(refused_by_peer)?;
        let credential = peer_of(&quic)?;
        let name = &credential.name;
        if !(self.allow)(name, &credential.hash) {
            let text = format!(
                "{name} is not allowed here: its certificate is revoked, or its role may not connect to this server"
            );
            quic.close(EndCode::NotAllowed.into(), text.as_bytes());
            return Err(Error::new(Code::WrongRole, text));
        }
        let mut greeting = vec![WELCOME];
        greeting.extend_from_slice(&self.process.0.to_le_bytes());
        let mut hello = None;
        if negotiated_revision(&quic) >= Revision::V2 {
            let mut stream = quic.accept_uni().await.map_err(refused_by_peer)?;
            hello = Some(Hello::read(&mut stream).await?);
            greeting.extend(Hello::now().encode());
        }
        let is_large = large_windows.is_some();
        let connection =
            Connection::new(quic.clone(), route, credential, hello, None, large_windows);
        self.gate.admit(&connection)?;
        if is_large {
            distance::grow_send_window(&connection);
        }
        send_greeting(&quic, &greeting).await?;
        Ok(connection)
    }
}
