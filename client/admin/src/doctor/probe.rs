//! Contacts each server from this machine: a handshake, the path MTU, and a dataserver's TCP port.

use anyhow::Result;
use quarry_common::identity::{Identity, PeerName, Validity};
use quarry_common::ids::ServerId;
use quarry_common::net::tcp::TcpReceiver;
use quarry_common::net::{
    CONNECT_TIMEOUT, Connection, Dial, Endpoint, PathMtu, ProcessLimits, Requests, StreamType,
};
use quarry_common::version::Build;
use quarry_common::wire::Revision;
use quarry_common::wire::data::{DataReply, DataRequest};
use quarry_common::wire::meta::Liveness;
use quarry_common::wire::meta::servers::ServerRole;
use quarry_common::{Code, Error, codec};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The MTU of Ethernet. Connections to metaservers use no larger packets, and others start with it.
pub const ETHERNET_MTU: u32 = 1_500;

/// The largest packets of connections to dataservers on other machines.
const JUMBO_MTU: u32 = 9_000;

/// The limit on servers that are probed at once. Each takes up to three sockets.
const AT_ONCE: usize = 64;

/// How long to wait for a host name or a probe after a handshake has already failed.
const FOLLOW_UP_WAIT: Duration = Duration::from_secs(2);

/// A server to probe.
#[derive(Clone, Debug)]
pub struct Server {
    pub role: ServerRole,
    pub id: ServerId,
    /// The server's `host:port`.
    pub address: String,
    /// Whether the leader hears from it.
    pub liveness: Liveness,
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} ({})", self.role, self.id, self.address)
    }
}

/// The results for one server.
#[derive(Debug)]
pub struct Probe {
    pub server: Server,
    pub handshake: Result<Handshake, Failure>,
    /// `None` if the server did not reply to the probes.
    pub mtu: Option<PathMtu>,
    /// `None` unless it is a reachable dataserver whose release serves TCP.
    pub tcp: Option<quarry_common::Result<()>>,
}

/// The facts from a successful handshake.
#[derive(Debug)]
pub struct Handshake {
    pub build: Build,
    pub certificate: Validity,
    /// How far its clock is ahead of ours, too low by at most `took`. `None` for release 0.1.0.
    pub clock_ahead_ms: Option<i64>,
    /// `None` for release 0.1.0.
    pub limits: Option<ProcessLimits>,
    pub round_trip: Duration,
    pub took: Duration,
}

/// Why a handshake failed.
#[derive(Debug)]
pub enum Failure {
    /// The host name does not resolve.
    Unresolved(String),
    /// The host reports that nothing listens on the port.
    Closed,
    /// No reply arrives.
    Silent,
    /// This machine cannot send to the address.
    Unroutable(io::Error),
    /// The server replies to probes, but the handshake does not finish.
    Stalled,
    /// One side refused the other.
    Refused(Error),
}

/// The servers that completed a handshake.
pub fn reached(probes: &[Probe]) -> impl Iterator<Item = (&Server, &Handshake)> {
    let all = probes.iter();
    all.filter_map(|probe| Some((&probe.server, probe.handshake.as_ref().ok()?)))
}

/// Probes all servers concurrently. The results are ordered by role and id.
///
/// # Errors
/// The identity cannot be used.
pub async fn all(identity: Identity, servers: Vec<Server>) -> Result<Vec<Probe>> {
    let endpoint = Endpoint::client(Arc::new(identity))?;
    let dial = Dial::new(endpoint.offering(Revision::LATEST));
    let permits = Arc::new(Semaphore::new(AT_ONCE));
    let mut running = JoinSet::new();
    for server in servers {
        let dial = dial.clone();
        let permits = Arc::clone(&permits);
        running.spawn(async move {
            let _permit = permits.acquire().await;
            Box::pin(one(&dial, server)).await
        });
    }
    let mut probes = running.join_all().await;
    endpoint.close("the check has finished").await;
    probes.sort_by_key(|probe| (probe.server.role, probe.server.id));
    Ok(probes)
}

async fn one(dial: &Dial, server: Server) -> Probe {
    let identity = dial.endpoint().identity();
    let cluster = identity.name().cluster;
    let (name, mtu_limit) = match server.role {
        ServerRole::Metaserver => (PeerName::metaserver(cluster, server.id), ETHERNET_MTU),
        ServerRole::Dataserver => (PeerName::dataserver(cluster, server.id), JUMBO_MTU),
    };
    let begun = Instant::now();
    let (handshake, mtu, tcp) = match dial.anew(&name, &server.address).await {
        Ok(connection) => {
            let handshake = Handshake {
                build: connection.peer_build().clone(),
                certificate: connection.peer_credential().validity(),
                clock_ahead_ms: connection.peer_clock_ahead_ms(),
                limits: connection.peer_limits(),
                round_trip: connection.stats().path.min_rtt,
                took: begun.elapsed(),
            };
            let address = connection.remote_address();
            let mtu = PathMtu::measure(address, mtu_limit, CONNECT_TIMEOUT).await;
            let serves_tcp =
                server.role == ServerRole::Dataserver && connection.revision() >= Revision::V2;
            let tcp = if serves_tcp {
                Some(Box::pin(open_tcp(&identity, &connection)).await)
            } else {
                None
            };
            (Ok(handshake), mtu.ok(), tcp)
        }
        Err(error) if matches!(error.code, Code::Unreachable | Code::Disconnected) => {
            match follow_up(&server.address, mtu_limit).await {
                Ok(mtu) => (Err(Failure::Stalled), Some(mtu), None),
                Err(failure) => (Err(failure), None, None),
            }
        }
        Err(error) => (Err(Failure::Refused(error)), None, None),
    };
    Probe {
        server,
        handshake,
        mtu,
        tcp,
    }
}

/// Finds out how far packets get towards a server that did not complete a handshake.
async fn follow_up(address: &str, mtu_limit: u32) -> Result<PathMtu, Failure> {
    let resolved = resolve(address).await;
    let resolved = resolved.map_err(|error| Failure::Unresolved(error.to_string()))?;
    let measured = PathMtu::measure(resolved, mtu_limit, FOLLOW_UP_WAIT).await;
    measured.map_err(|error| match error.kind() {
        io::ErrorKind::ConnectionRefused => Failure::Closed,
        io::ErrorKind::TimedOut => Failure::Silent,
        _ => Failure::Unroutable(error),
    })
}

async fn resolve(address: &str) -> io::Result<SocketAddr> {
    let mut found = timeout(FOLLOW_UP_WAIT, tokio::net::lookup_host(address)).await??;
    let first = found.next();
    first.ok_or_else(|| io::Error::other("it has no IP address"))
}

/// Opens a TCP connection as a large read does, with a ticket and TLS.
async fn open_tcp(identity: &Identity, quic: &Connection) -> quarry_common::Result<()> {
    let requests = Requests::new(quic, StreamType::DataRequests);
    let request = codec::encode(&DataRequest::TcpTicket).into();
    let answer = requests.call(request, CONNECT_TIMEOUT).await?;
    let reply: quarry_common::Result<DataReply> = codec::decode("a dataserver reply", &answer)?;
    let DataReply::TcpTicket(ticket) = reply? else {
        return Err(Error::malformed("unexpected reply from a dataserver"));
    };
    let connecting = Box::pin(TcpReceiver::connect(
        identity,
        quic,
        &ticket,
        Arc::default(),
    ));
    match timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(connected) => connected.map(drop),
        Err(_) => {
            let text = format!("no answer within {} s", CONNECT_TIMEOUT.as_secs());
            Err(Error::new(Code::Unreachable, text))
        }
    }
}

/// Results for the tests of the checks.
#[cfg(test)]
impl Probe {
    /// A dataserver with nothing wrong, after `change`.
    pub fn sample(id: u32, change: impl FnOnce(&mut Handshake)) -> Probe {
        use quarry_common::time::Nanos;
        let mut handshake = Handshake {
            build: Build::current(),
            certificate: Validity::until(Nanos(i64::MAX)),
            clock_ahead_ms: Some(0),
            limits: Some(ProcessLimits {
                socket_buffer_len: u64::MAX,
                open_files_max: u64::MAX,
            }),
            round_trip: Duration::from_millis(1),
            took: Duration::from_millis(5),
        };
        change(&mut handshake);
        Probe {
            server: Server {
                role: ServerRole::Dataserver,
                id: ServerId(id),
                address: format!("data-{id}:7420"),
                liveness: Liveness::Up,
            },
            handshake: Ok(handshake),
            mtu: Some(PathMtu {
                route: ETHERNET_MTU,
                measured: ETHERNET_MTU,
            }),
            tcp: Some(Ok(())),
        }
    }

    /// A dataserver whose handshake failed.
    pub fn failed(id: u32, failure: Failure) -> Probe {
        Probe {
            handshake: Err(failure),
            mtu: None,
            tcp: None,
            ..Probe::sample(id, |_| {})
        }
    }
}
