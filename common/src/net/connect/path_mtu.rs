//! Measures the largest packet that reaches a server, with padded [probes](super::probe).
//!
//! This needs no connection, so it also works when the path is too narrow for a handshake. Replies are small, so only
//! the direction towards the server is measured.

use super::probe::{ASK_EVERY, Listener, QUESTION_LEN, Question, socket_to};
use super::route;
use crate::net::connection::canonical;
use rustix::io::Errno;
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::timeout;

/// The large probes that precede each small one.
const COPIES: usize = 3;

/// A size counts as dropped once this many small probes were answered and none of the large ones. A slow server is
/// therefore never mistaken for a narrow path, and random loss rarely.
const ROUNDS: usize = 3;

/// The packet sizes on the path to a server, in bytes, including the IP header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathMtu {
    /// The MTU that this machine's kernel assumes for the path, up to the limit of the measurement.
    pub route: u32,
    /// The largest packet that arrived. If it is below `route`, the path drops larger ones without an ICMP error.
    pub measured: u32,
}

impl PathMtu {
    /// Measures the path to the Quarry server at `address`, with packets of up to `limit` bytes. Sends nothing if the
    /// route is too narrow for QUIC.
    ///
    /// # Errors
    /// `TimedOut` if the server does not reply for `wait`; `ConnectionRefused` if nothing listens there.
    pub async fn measure(address: SocketAddr, limit: u32, wait: Duration) -> io::Result<PathMtu> {
        let address = canonical(address);
        let headers = if address.is_ipv4() { 28 } else { 48 };
        // An ICMP error lowers it during the measurement.
        let route = || route::mtu(address).map_or(limit, |mtu| mtu.min(limit));
        let mut passed = QUESTION_LEN as u32 + headers;
        let mut untested = route();
        let mut size = untested;
        while passed < untested {
            let probing = arrives(address, (size - headers) as usize);
            match timeout(wait, probing).await? {
                Ok(true) => passed = size,
                Ok(false) => untested = size - 1,
                Err(error) if Errno::from_io_error(&error) == Some(Errno::MSGSIZE) => {
                    untested = size - 1;
                }
                Err(error) => return Err(error),
            }
            size = (passed + untested).div_ceil(2);
        }
        let route = route();
        Ok(PathMtu {
            route,
            measured: passed.min(route),
        })
    }
}

/// Whether a datagram of `len` bytes arrives unfragmented. Keeps trying while the server is silent.
async fn arrives(address: SocketAddr, len: usize) -> io::Result<bool> {
    // A new socket gets no late replies or errors that concern another size.
    let socket = socket_to(address).await?;
    match address {
        SocketAddr::V4(_) => sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DO)?,
        SocketAddr::V6(_) => sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::DO)?,
    }
    let large = Question::new();
    let mut padded = large.0.to_vec();
    padded.resize(len, 0);
    let mut reply = vec![0; QUESTION_LEN];
    for _ in 0..ROUNDS {
        let small = Question::new();
        'round: loop {
            for _ in 0..COPIES {
                socket.send(&padded).await?;
            }
            socket.send(&small.0).await?;
            while let Ok(received) = timeout(ASK_EVERY, socket.recv(&mut reply)).await {
                let reply = &reply[..received?];
                if matches!(large.answered_by(reply), Some(Listener::Quic)) {
                    return Ok(true);
                }
                if matches!(small.answered_by(reply), Some(Listener::Quic)) {
                    break 'round;
                }
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::UdpSocket;

    const LONG: Duration = Duration::from_secs(60);

    /// Starts a server that replies to the probes whose IP packets `keeps` selects by their number and size.
    async fn server(keeps: impl Fn(u32, u32) -> bool + Send + 'static) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut probe = vec![0; 1 << 16];
            for number in 0..u32::MAX {
                let (len, from) = socket.recv_from(&mut probe).await.unwrap();
                if keeps(number, len as u32 + 28) {
                    let (to, own) = (&probe[14..23], &probe[5..14]);
                    let reply = [&[0x80, 0, 0, 0, 0][..], to, own, &[0, 0, 0, 1]].concat();
                    socket.send_to(&reply, from).await.unwrap();
                }
            }
        });
        address
    }

    #[tokio::test]
    async fn the_size_above_which_packets_vanish_is_found_exactly() {
        for measured in [1_228, 1_229, 1_420, 1_500, 8_999, 9_000] {
            let address = server(move |_, size| size <= measured).await;
            let found = PathMtu::measure(address, 9_000, LONG).await.unwrap();
            assert_eq!((found.route, found.measured), (9_000, measured));
        }
    }

    #[tokio::test]
    async fn a_burst_of_losses_is_not_taken_for_a_narrow_path() {
        let address = server(|number, size| number >= 8 || size < 1_500).await;
        let found = PathMtu::measure(address, 1_500, LONG).await.unwrap();
        assert_eq!(found.measured, 1_500);
    }

    #[tokio::test]
    async fn a_silent_server_gives_no_result() {
        let address = server(|_, _| false).await;
        let found = PathMtu::measure(address, 1_500, Duration::from_millis(50)).await;
        assert_eq!(found.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
