//! Finds out what listens at an address, without a connection.
//!
//! A QUIC server answers a datagram of an unknown QUIC version immediately with a version negotiation packet
//! (RFC 9000 §6.1), whatever the state of our connection to it. If nothing listens, the host returns ICMP
//! port unreachable, which QUIC itself ignores until it times out. Any other reply comes from some other
//! service.

use crate::error::{Code, Error};
use crate::net::SyncFuture;
use crate::sync::lock;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tokio::net::UdpSocket;
use tokio::time::{sleep, timeout};

/// The interval between probes. They are repeated because a host's ICMP errors are rate-limited and may be lost.
pub(in crate::net) const ASK_EVERY: Duration = Duration::from_millis(300);

/// The length of a probe. Servers drop shorter datagrams of an unknown version (RFC 9000 §5.2.2).
pub(in crate::net) const QUESTION_LEN: usize = 1_200;

/// A version number that is reserved for forcing version negotiation (RFC 9000 §15).
const NO_VERSION: [u8; 4] = [0x1a, 0x2a, 0x3a, 0x4a];

/// The length of each of the two connection ids in a probe.
const ID_LEN: usize = 8;

/// No QUIC packet that a server sends is shorter (RFC 9000 §10.3).
const QUIC_LEN_MIN: usize = 21;

/// How long later probes of an address use the same port. Each new port takes an entry in a NAT router.
const PORT_REUSED_FOR: Duration = Duration::from_secs(30);

/// The ports from which each address was probed, with the time of their first use.
static PORTS: Mutex<BTreeMap<(SocketAddr, u16), Instant>> = Mutex::new(BTreeMap::new());

/// The kind of service that listens at an address.
#[derive(Debug)]
pub(in crate::net) enum Listener {
    /// A live QUIC server, not necessarily Quarry.
    Quic,
    /// A service that does not speak QUIC.
    Other,
    /// Nothing: the host reports a closed port.
    Closed(Error),
}

/// Probes `address` at the interval `every` until a reply arrives. Replies are not authenticated, and prove nothing
/// about an existing connection.
#[inline(never)]
pub(in crate::net) fn who_listens(
    address: SocketAddr,
    every: Duration,
) -> SyncFuture<'static, Listener> {
    Box::pin(async move {
        match async { ask(socket_to(address).await?, every).await }.await {
            Ok(listener) => listener,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                let text = "nothing is listening at this address: is the server running?";
                Listener::Closed(Error::new(Code::Unreachable, text).with_source(error))
            }
            // Any other failure is inconclusive.
            Err(_) => std::future::pending().await,
        }
    })
}

/// Completes when the host reports that the port is closed, which detects a stopped server without a timeout.
pub async fn nobody_there(address: SocketAddr) -> Error {
    loop {
        match who_listens(address, ASK_EVERY).await {
            Listener::Closed(error) => return error,
            // The listener may exit at any time, so keep probing.
            Listener::Quic | Listener::Other => sleep(ASK_EVERY).await,
        }
    }
}

/// Whether the server answers a new port in time, as it must for a new client. A firewall may admit only known flows.
#[doc(hidden)]
pub async fn answers_new_port(address: SocketAddr, within: Duration) -> bool {
    let asking = async {
        let socket = UdpSocket::bind((any_like(address), 0)).await?;
        socket.connect(address).await?;
        ask(socket, within / 8).await
    };
    matches!(timeout(within, asking).await, Ok(Ok(Listener::Quic)))
}

/// The unspecified address of the same family.
pub(in crate::net) fn any_like(address: SocketAddr) -> IpAddr {
    match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

/// A new socket that is connected to `address`, and therefore receives ICMP errors.
pub(in crate::net) async fn socket_to(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = bind_for(address, any_like(address))?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    socket.connect(address).await?;
    Ok(socket)
}

/// Binds a port that has probed `address` lately and is free, or else a new one.
fn bind_for(address: SocketAddr, any: IpAddr) -> io::Result<std::net::UdpSocket> {
    let (mut ports, bind) = (lock(&PORTS), |port| std::net::UdpSocket::bind((any, port)));
    ports.retain(|_, since| since.elapsed() < PORT_REUSED_FOR);
    let mut recent = ports.range((address, 0)..=(address, u16::MAX));
    if let Some(socket) = recent.find_map(|((_, port), _)| bind(*port).ok()) {
        return Ok(socket);
    }
    let socket = bind(0)?;
    ports.insert((address, socket.local_addr()?.port()), Instant::now());
    Ok(socket)
}

async fn ask(socket: UdpSocket, every: Duration) -> io::Result<Listener> {
    let question = Question::new();
    let mut answer = [0; QUESTION_LEN];
    loop {
        socket.send(&question.0).await?;
        if let Ok(received) = timeout(every, socket.recv(&mut answer)).await
            && let Some(listener) = question.answered_by(&answer[..received?])
        {
            return Ok(listener);
        }
    }
}

/// A datagram with a long header (RFC 8999 §5.1): a first byte, the version, and two IDs, each after its length.
pub(in crate::net) struct Question(pub(in crate::net) [u8; QUESTION_LEN]);

impl Question {
    const TO: std::ops::Range<usize> = 5..6 + ID_LEN;
    const FROM: std::ops::Range<usize> = 6 + ID_LEN..7 + 2 * ID_LEN;

    pub(in crate::net) fn new() -> Question {
        let mut bytes = [0; QUESTION_LEN];
        bytes[0] = 0xc0;
        bytes[1..5].copy_from_slice(&NO_VERSION);
        for id in [Question::TO, Question::FROM] {
            bytes[id.start] = ID_LEN as u8;
            let random: [u8; ID_LEN] = rand::random();
            bytes[id.start + 1..id.end].copy_from_slice(&random);
        }
        Question(bytes)
    }

    /// The kind of service that sent this reply; `None` if the reply does not show it.
    pub(in crate::net) fn answered_by(&self, answer: &[u8]) -> Option<Listener> {
        let versions = |answer: &[u8]| {
            // A version negotiation packet has version 0, and the probe's two ids swapped.
            answer.len() > Question::FROM.end
                && answer[0] & 0x80 != 0
                && answer[1..5] == [0; 4]
                && answer[Question::TO] == self.0[Question::FROM]
                && answer[Question::FROM] == self.0[Question::TO]
        };
        match answer {
            versions_of_it if versions(versions_of_it) => Some(Listener::Quic),
            echo if echo == self.0 => Some(Listener::Other),
            short if short.len() < QUIC_LEN_MIN => Some(Listener::Other),
            // A relay may deliver a packet that was meant for another peer.
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_version_negotiation_for_our_probe_identifies_a_quic_server() {
        let question = Question::new();
        let answer = |to: &Question| {
            let mut answer = vec![0x80, 0, 0, 0, 0];
            answer.extend(&to.0[Question::FROM]);
            answer.extend(&to.0[Question::TO]);
            answer.extend([0, 0, 0, 1]);
            answer
        };
        let good = answer(&question);
        assert!(matches!(question.answered_by(&good), Some(Listener::Quic)));
        assert!(question.answered_by(&answer(&Question::new())).is_none());
        assert!(matches!(
            question.answered_by(&question.0),
            Some(Listener::Other)
        ));
        assert!(matches!(
            question.answered_by(b"what?"),
            Some(Listener::Other)
        ));
        let mut of_a_version = good.clone();
        of_a_version[4] = 1;
        assert!(question.answered_by(&of_a_version).is_none());
    }
}
