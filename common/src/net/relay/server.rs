//! A server's part in tunnels: it relays those to other servers, and accepts those that end here.

use super::{Leg, Reply, Target, Tunnel};
use crate::error::{Code, Error, Result};
use crate::identity::Role;
use crate::map::Topology;
use crate::net::{BulkReader, BulkWriter, Connection, Dial, RecvStream, SendStream};
use crate::sync::lock;
use crate::task;
use rand::seq::IteratorRandom;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// The timeout for the first message of a tunnel.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of the handshake with a target. The dialer can try another relay.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// When a server dies, all its clients ask for tunnels to it. The relay runs this many handshakes at once, and reuses
/// its directory and the failure of a handshake for a while.
const HANDSHAKES_MAX: usize = 32;
const REMEMBERED_FOR: Duration = Duration::from_secs(1);

/// The most alternative relays that a refusal suggests.
const SUGGESTED_MAX: usize = 3;

/// The `host:port` of every server.
type Directory = BTreeMap<Target, String>;

/// Serves tunnels. Pass it to [`Connection::accept_with`].
#[doc(hidden)]
pub struct Relay {
    dial: Dial,
    topology: Box<dyn Fn() -> Topology + Send + Sync>,
    directory: Mutex<Option<(Arc<Directory>, Instant)>>,
    handshakes: Semaphore,
    failed_at: Mutex<BTreeMap<Target, Instant>>,
}

impl Relay {
    /// Creates a relay to the servers that `topology` returns.
    pub fn new(dial: Dial, topology: impl Fn() -> Topology + Send + Sync + 'static) -> Arc<Relay> {
        Arc::new(Relay {
            dial,
            topology: Box::new(topology),
            directory: Mutex::default(),
            handshakes: Semaphore::new(HANDSHAKES_MAX),
            failed_at: Mutex::default(),
        })
    }

    /// Serves a stream from the peer of `from` in the background. The tunnel ends with either of its connections.
    pub(in crate::net) fn serve(
        self: Arc<Self>,
        from: Connection,
        leg: Leg,
        send: SendStream,
        recv: RecvStream,
    ) {
        let reader = BulkReader::new(recv);
        let writer = BulkWriter::new(send);
        task::spawn(async move {
            let served = match (leg, from.peer().role) {
                (Leg::ToRelay, Role::Metaserver | Role::Dataserver | Role::User) => {
                    self.forward(from.remote_address(), reader, writer).await
                }
                (Leg::ToTarget, Role::Metaserver | Role::Dataserver) => {
                    self.accept(reader, writer).await
                }
                _ => Err(Error::new(Code::WrongRole, "this role may not open it")),
            };
            if let Err(error) = served {
                tracing::debug!(peer = %from.peer(), %error, "a tunnel has ended");
            }
        });
    }

    async fn accept(&self, mut reader: BulkReader, writer: BulkWriter) -> Result<()> {
        let reading = reader.read_message("the address of a tunnel's dialer");
        let Some(far_end) = timeout(HEADER_TIMEOUT, reading).await.unwrap_or(Ok(None))? else {
            return Ok(());
        };
        let tunnel = Tunnel {
            reader,
            writer,
            far_end,
        };
        self.dial.endpoint().accept_in_tunnel(tunnel).await
    }

    async fn forward(
        &self,
        dialer: SocketAddr,
        mut from_dialer: BulkReader,
        mut to_dialer: BulkWriter,
    ) -> Result<()> {
        let reading = from_dialer.read_message("the target of a tunnel");
        let Some(target) = timeout(HEADER_TIMEOUT, reading).await.unwrap_or(Ok(None))? else {
            return Ok(());
        };
        let Some(connection) = self.connect(target).await else {
            return to_dialer
                .write_message(&Reply::Refused(self.other_relays(target)))
                .await;
        };
        let (send, recv) = connection.open_leg(Leg::ToTarget).await?;
        let mut to_target = BulkWriter::new(send);
        to_target.write_message(&dialer).await?;
        to_dialer
            .write_message(&Reply::Open(connection.remote_address()))
            .await?;
        tokio::select! {
            copied = copy(from_dialer, to_target) => copied,
            copied = copy(BulkReader::new(recv), to_dialer) => copied,
        }
    }

    /// The servers of the cluster, from a recent map.
    fn directory(&self) -> Arc<Directory> {
        let mut cached = lock(&self.directory);
        cached.take_if(|(_, at)| at.elapsed() >= REMEMBERED_FOR);
        let load = || {
            let topology = (self.topology)();
            let metaservers = (topology.metaservers.into_iter())
                .map(|(id, address)| (Target::Metaserver(id), address));
            let dataservers = (topology.servers.into_iter())
                .map(|(id, server)| (Target::Dataserver(id), server.address));
            (
                Arc::new(metaservers.chain(dataservers).collect()),
                Instant::now(),
            )
        };
        Arc::clone(&cached.get_or_insert_with(load).0)
    }

    /// Makes a connection for one tunnel, which then takes no stream and no window from this server's own requests.
    async fn connect(&self, target: Target) -> Option<Connection> {
        let address = self.directory().get(&target)?.clone();
        let _permit = self.handshakes.acquire().await;
        let is_recent = |at: &Instant| at.elapsed() < REMEMBERED_FOR;
        if lock(&self.failed_at).get(&target).is_some_and(is_recent) {
            return None;
        }
        let name = target.name(self.dial.endpoint().identity().name().cluster);
        match timeout(HANDSHAKE_TIMEOUT, self.dial.anew(&name, &address)).await {
            Ok(Ok(connection)) if connection.carries_tunnels() => Some(connection),
            _ => {
                lock(&self.failed_at).insert(target, Instant::now());
                None
            }
        }
    }

    /// A few random servers other than this one and the target.
    fn other_relays(&self, target: Target) -> Vec<(Target, String)> {
        let identity = self.dial.endpoint().identity();
        let is_other = |server: &Target| {
            *server != target && server.name(identity.name().cluster) != *identity.name()
        };
        let directory = self.directory();
        let others = directory.iter().filter(|(server, _)| is_other(server));
        let chosen = others.sample(&mut rand::rng(), SUGGESTED_MAX).into_iter();
        chosen
            .map(|(server, address)| (*server, address.clone()))
            .collect()
    }
}

/// Copies a stream to its end.
async fn copy(mut from: BulkReader, mut to: BulkWriter) -> Result<()> {
    while let Some(piece) = from.read_piece().await? {
        to.write(piece).await?;
    }
    Ok(())
}
