//! Binds UDP sockets with large buffers.

use super::steering;
use crate::error::{Code, Error, Result};
use crate::net::profile::BUFFER_LEN;
use rustix::io::Errno;
use rustix::net::sockopt;
use socket2::{Domain, Protocol, Socket, Type};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};

/// The limit on datagrams that are discarded from a new socket, so that a flood cannot delay the start.
const DISCARDED_MAX: usize = 1_024;

static SMALLEST_BUFFER_LEN: AtomicUsize = AtomicUsize::new(BUFFER_LEN);

/// The smallest buffer that the kernel has granted to a socket of this process, or [`BUFFER_LEN`] if none is smaller.
pub(in crate::net) fn smallest_buffer_len() -> usize {
    SMALLEST_BUFFER_LEN.load(Ordering::Relaxed)
}

/// Up to `count` sockets that share `address`, in the order in which [`steering`] numbers them. There is one if the
/// kernel cannot steer.
///
/// # Errors
/// As [`bind`].
pub(super) fn bind_group(address: SocketAddr, count: usize) -> Result<Vec<UdpSocket>> {
    // The first socket does not set SO_REUSEPORT until it is bound, so a second server still finds the port in use.
    let mut group = vec![bind(address)?];
    if count > 1 {
        match join(&group[0], count) {
            Ok(others) => group.extend(others),
            Err(error) => {
                tracing::info!(%error, "cannot share the UDP port among several sockets: receiving on one");
                let _unsupported = sockopt::set_socket_reuseport(&group[0], false);
            }
        }
    }
    Ok(group)
}

/// Binds the other sockets of a group of `count` to the address of `first`.
fn join(first: &UdpSocket, count: usize) -> io::Result<Vec<UdpSocket>> {
    let address = first.local_addr()?;
    sockopt::set_socket_reuseport(first, true)?;
    let open_other = |_| {
        let socket = unbound(address)?;
        sockopt::set_socket_reuseport(&socket, true)?;
        socket.bind(&address.into())?;
        Ok(UdpSocket::from(socket))
    };
    let others: Vec<UdpSocket> = (1..count).map(open_other).collect::<io::Result<_>>()?;
    steering::attach(first, count)?;
    // A handshake that arrived before the steering applied would start on the wrong socket. Its peer sends it again.
    for socket in others.iter().chain([first]) {
        socket.set_nonblocking(true)?;
        for _ in 0..DISCARDED_MAX {
            if socket.recv(&mut [0]).is_err() {
                break;
            }
        }
    }
    Ok(others)
}

/// A socket bound to `address`. The IPv6 wildcard accepts IPv4 too, and only IPv4 on a host without IPv6.
///
/// # Errors
/// `Configuration`: the address is in use or not this machine's; the text says what to do.
pub(super) fn bind(address: SocketAddr) -> Result<UdpSocket> {
    let opened = match open(address) {
        Err(error) if address.ip() == Ipv6Addr::UNSPECIFIED && lacks_ipv6(&error) => {
            tracing::debug!(%error, "IPv6 is not available: using IPv4 only");
            open((Ipv4Addr::UNSPECIFIED, address.port()).into())
        }
        opened => opened,
    };
    opened.map_err(|error| {
        let remedy = match error.kind() {
            io::ErrorKind::AddrInUse => format!(
                "another process is using the port: `ss -ulpn 'sport = :{}'` shows which; stop it, or configure another port",
                address.port()
            ),
            io::ErrorKind::AddrNotAvailable => {
                "the address does not belong to this machine: `ip address` lists the local addresses".to_owned()
            }
            io::ErrorKind::PermissionDenied => {
                "ports below 1024 require root: configure a higher one".to_owned()
            }
            _ if address.is_ipv6() && lacks_ipv6(&error) => {
                "IPv6 is disabled on this machine: configure an IPv4 address".to_owned()
            }
            _ => format!("{error}"),
        };
        Error::new(
            Code::Configuration,
            format!("cannot listen on {address}/udp: {remedy}"),
        )
        .with_source(error)
    })
}

/// Whether an IPv6 socket failed because the kernel, or a sandbox, does not provide IPv6.
fn lacks_ipv6(error: &io::Error) -> bool {
    let errors = [
        Errno::AFNOSUPPORT,
        Errno::PROTONOSUPPORT,
        Errno::ADDRNOTAVAIL,
    ];
    Errno::from_io_error(error).is_some_and(|errno| errors.contains(&errno))
}

fn open(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = unbound(address)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

fn unbound(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        socket.set_only_v6(false)?;
    }
    grow_buffers(&socket)?;
    Ok(socket)
}

fn grow_buffers(socket: &Socket) -> io::Result<()> {
    socket.set_recv_buffer_size(BUFFER_LEN)?;
    socket.set_send_buffer_size(BUFFER_LEN)?;
    // The kernel reports twice the requested size.
    let received = || socket.recv_buffer_size().map(|len| len / 2);
    let sent = || socket.send_buffer_size().map(|len| len / 2);
    // Only a privileged process may exceed the system's limits. A refusal shows in the sizes below.
    if received()? < BUFFER_LEN {
        let _refused = sockopt::set_socket_recv_buffer_size_force(socket, BUFFER_LEN);
    }
    if sent()? < BUFFER_LEN {
        let _refused = sockopt::set_socket_send_buffer_size_force(socket, BUFFER_LEN);
    }
    let (received, sent) = (received()?, sent()?);
    let smallest = received.min(sent);
    if smallest < SMALLEST_BUFFER_LEN.fetch_min(smallest, Ordering::Relaxed) {
        tracing::warn!(
            received,
            sent,
            "socket buffers are smaller than {BUFFER_LEN} bytes, so transfers will lose packets and be slow: \
             as root, run sysctl -w net.core.rmem_max={BUFFER_LEN} net.core.wmem_max={BUFFER_LEN}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_in_use_is_named_with_the_remedy() {
        let first = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = first.local_addr().unwrap();
        let error = bind(address).unwrap_err();
        assert_eq!(error.code, Code::Configuration);
        assert!(error.text.contains(&address.to_string()), "{error}");
        assert!(error.text.contains("ss -ulpn"), "{error}");
        let error = bind("192.0.2.1:0".parse().unwrap()).unwrap_err();
        assert!(error.text.contains("ip address"), "{error}");
    }

    #[test]
    fn a_second_group_cannot_join_the_port_of_the_first() {
        let first = bind_group("127.0.0.1:0".parse().unwrap(), 4).unwrap();
        assert_eq!(first.len(), 4);
        let address = first[0].local_addr().unwrap();
        for count in [1, 4] {
            let error = bind_group(address, count).unwrap_err();
            assert_eq!(error.code, Code::Configuration);
            assert!(error.text.contains("another process"), "{error}");
        }
        drop(first);
        assert_eq!(bind_group(address, 4).unwrap().len(), 4);
    }

    #[test]
    fn each_datagram_arrives_at_the_socket_that_steering_predicts() {
        let has_ipv6 = UdpSocket::bind("[::1]:0").is_ok();
        let cases = [
            ("127.0.0.1:0", "127.0.0.1"),
            ("[::]:0", "127.0.0.1"),
            ("[::]:0", "::1"),
        ];
        for (listen, host) in cases {
            let host: std::net::IpAddr = host.parse().unwrap();
            if host.is_ipv6() && !has_ipv6 {
                continue;
            }
            let group = bind_group(listen.parse().unwrap(), 5).unwrap();
            let port = group[0].local_addr().unwrap().port();
            let mut used = std::collections::BTreeSet::new();
            for _ in 0..100 {
                let peer = UdpSocket::bind((host, 0)).unwrap();
                let address = peer.local_addr().unwrap();
                peer.send_to(b"x", (host, port)).unwrap();
                let index = steering::socket_of(address, group.len());
                group[index].set_nonblocking(false).unwrap();
                let timeout = std::time::Duration::from_secs(5);
                group[index].set_read_timeout(Some(timeout)).unwrap();
                let (_, from) = group[index].recv_from(&mut [0]).unwrap();
                assert_eq!(from.port(), address.port());
                used.insert(index);
            }
            assert_eq!(used.len(), if host.is_ipv4() { 5 } else { 1 });
        }
    }
}
