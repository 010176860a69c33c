//! Serves large reads over TCP.
//!
//! Each TCP connection belongs to the QUIC connection on which its ticket was issued. It has the same caller and the same
//! share of the queues, and ends when that connection does. Revocation and shutdown therefore need no code here.

use super::sink::Sink;
use super::stream;
use crate::node::Node;
use crate::node::caller::Caller;
use crate::node::users::Shares;
use quarry_common::limits::TICKET_LIFE;
use quarry_common::net::tcp::{self, TcpSender};
use quarry_common::net::{CONNECT_TIMEOUT, Connection};
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::wire::data::tcp::{CONNECTIONS_PER_CLIENT_MAX, IDLE_TIMEOUT, TcpTicket};
use quarry_common::wire::data::ticket::Secret;
use quarry_common::{Code, Error, Result, trace};
use rustix::process::{Resource, getrlimit};
use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// The limit on connections and unredeemed tickets, unless a quarter of the open-file limit is lower.
const CONNECTIONS_MAX: u64 = 4_096;

/// Connections that have not presented a ticket yet. One more closes the oldest, since a client sends its ticket at once.
const ANONYMOUS_MAX: usize = 128;

/// The interval between attempts to bind a port that is in use.
const BIND_AGAIN: Duration = Duration::from_secs(5);

/// The pause after a failed accept, for example because of too many open files.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// The state of a dataserver's TCP port.
pub struct TcpPort {
    is_listening: AtomicBool,
    encrypted: watch::Sender<bool>,
    connections: Arc<Semaphore>,
    /// For each unredeemed ticket, the task that waits for its connection.
    tickets: Mutex<HashMap<Secret, oneshot::Sender<TcpStream>>>,
}

impl Default for TcpPort {
    fn default() -> TcpPort {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        TcpPort {
            is_listening: AtomicBool::new(false),
            encrypted: watch::Sender::new(true),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX.min(files / 4) as usize)),
            tickets: Mutex::default(),
        }
    }
}

impl TcpPort {
    /// Applies the cluster's setting. Connections of the other kind close after their current read.
    pub fn set_encrypted(&self, encrypted: bool) {
        let change = |now: &mut bool| std::mem::replace(now, encrypted) != encrypted;
        if self.encrypted.send_if_modified(change) {
            let state = if encrypted { "on" } else { "off" };
            tracing::info!("encryption of reads over TCP is {state}");
        }
    }

    fn tickets(&self) -> MutexGuard<'_, HashMap<Secret, oneshot::Sender<TcpStream>>> {
        lock(&self.tickets)
    }
}

/// Binds the port now if possible, and returns the future that accepts connections, after binding it later if necessary.
pub(crate) fn listen(port: Arc<TcpPort>, address: SocketAddr) -> impl Future<Output = ()> {
    let mut bound = tcp::listen(address);
    port.is_listening.store(bound.is_ok(), Ordering::Relaxed);
    if let Err(error) = &bound {
        tracing::warn!(
            "cannot listen on {address}/tcp ({error}), so clients read over QUIC, which is slower: \
             `ss -tlpn 'sport = :{}'` shows which process uses the port",
            address.port()
        );
    }
    async move {
        let listener = loop {
            match bound {
                Ok(listener) => break listener,
                Err(_) => sleep(BIND_AGAIN).await,
            }
            bound = tcp::listen(address).inspect(|_| tracing::info!("listening on {address}/tcp"));
        };
        port.is_listening.store(true, Ordering::Relaxed);
        accept(&port, &listener).await;
    }
}

async fn accept(port: &Arc<TcpPort>, listener: &TcpListener) {
    let mut anonymous: VecDeque<AbortOnDropHandle<()>> = VecDeque::new();
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!("cannot accept a TCP connection: {error}");
                sleep(ACCEPT_AGAIN).await;
                continue;
            }
        };
        anonymous.retain(|task| !task.is_finished());
        if anonymous.len() >= ANONYMOUS_MAX {
            anonymous.pop_front();
        }
        let task = task::spawn(redeem(Arc::clone(port), stream));
        anonymous.push_back(AbortOnDropHandle::new(task));
    }
}

/// Passes a connection to the task of its ticket, or closes it. A peer without a ticket gets no reply and causes no
/// cryptographic work.
async fn redeem(port: Arc<TcpPort>, mut stream: TcpStream) {
    let mut secret = Secret::default();
    let read = timeout(TICKET_LIFE, stream.read_exact(&mut secret)).await;
    if matches!(read, Ok(Ok(_)))
        && let Some(waiting) = port.tickets().remove(&secret)
    {
        // If the ticket has just expired, this closes the connection.
        drop(waiting.send(stream));
    }
}

/// Issues the tickets of one QUIC connection.
pub(crate) struct Issuer {
    quic: Connection,
    caller: Caller,
    shares: Shares,
    connections: Arc<Semaphore>,
    tasks: TaskTracker,
}

impl Issuer {
    /// The TCP connections will run as `tasks`, and their reads count towards `shares`.
    pub fn new(
        quic: Connection,
        caller: Caller,
        shares: Shares,
        tasks: TaskTracker,
    ) -> Arc<Issuer> {
        Arc::new(Issuer {
            quic,
            caller,
            shares,
            connections: Arc::new(Semaphore::new(CONNECTIONS_PER_CLIENT_MAX)),
            tasks,
        })
    }

    /// The QUIC connection whose client gets the tickets.
    pub fn connection(&self) -> &Connection {
        &self.quic
    }

    /// Issues a ticket, and starts the task that waits for its connection and serves it.
    ///
    /// # Errors
    /// `Unreachable` if the port is not bound; `Overloaded` at a limit on connections.
    pub fn issue(self: &Arc<Self>, node: &Arc<Node>) -> Result<TcpTicket> {
        let port = &node.tcp;
        if !port.is_listening.load(Ordering::Relaxed) {
            let text = "this dataserver cannot listen on its TCP port: see its log";
            return Err(Error::new(Code::Unreachable, text));
        }
        let take = |slots: &Arc<Semaphore>, whose: &str| {
            Arc::clone(slots).try_acquire_owned().map_err(|_| {
                let text = format!("{whose} has reached its limit of TCP connections");
                Error::new(Code::Overloaded, text)
            })
        };
        let slots = (
            take(&self.connections, "this client")?,
            take(&port.connections, "this dataserver")?,
        );
        let secret: Secret = rand::random();
        let encrypted: bool = *port.encrypted.borrow();
        let (deliver, arrival) = oneshot::channel();
        port.tickets().insert(secret, deliver);
        let issuer = Arc::clone(self);
        let node = Arc::clone(node);
        self.tasks.spawn(async move {
            let error = tokio::select! {
                biased;
                error = issuer.quic.closed() => error,
                Err(error) = Box::pin(issuer.serve(&node, arrival, encrypted)) => error,
            };
            tracing::debug!(peer = %issuer.quic.peer(), "a TCP connection has ended: {error}");
            node.tcp.tickets().remove(&secret);
            drop(slots);
        });
        Ok(TcpTicket { secret, encrypted })
    }

    /// Waits for the connection and answers its requests. Returns why it has ended.
    async fn serve(
        &self,
        node: &Node,
        arrival: oneshot::Receiver<TcpStream>,
        encrypted: bool,
    ) -> Result<Infallible> {
        let ended = |why: &str| Error::new(Code::Disconnected, why);
        let Ok(Ok(stream)) = timeout(TICKET_LIFE, arrival).await else {
            return Err(ended("its ticket has expired"));
        };
        let identity = node.dial.endpoint().identity();
        let handshake = TcpSender::accept(&identity, &self.quic, stream, encrypted);
        let handshake = timeout(CONNECT_TIMEOUT, handshake).await;
        let mut sender = handshake.map_err(|_| ended("the handshake timed out"))??;
        let mut setting = node.tcp.encrypted.subscribe();
        loop {
            let switched = async { setting.wait_for(|now| *now != encrypted).await.is_ok() };
            let (user, wanted) = tokio::select! {
                biased;
                _ = switched => return Err(ended("encryption was switched")),
                request = timeout(IDLE_TIMEOUT, sender.next_request_on_behalf()) => {
                    request.map_err(|_| ended("it was idle"))??
                }
            };
            trace::scope(async {
                let answer = stream::answer(node, self.caller, &wanted, Sink::Tcp(&mut sender));
                let sent = self.shares.requester(user).scope(answer).await;
                let sent = sent.inspect_err(|error| trace::fail(error.code));
                node.metrics.requests.record(&trace::finish(&self.quic));
                sent
            })
            .await?;
        }
    }
}
