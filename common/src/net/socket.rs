//! UDP sockets with large buffers.

use super::profile::BUFFER_LEN;
use crate::error::{Code, Error, Result};
use rustix::io::Errno;
use rustix::net::sockopt;
use socket2::{Domain, Protocol, Socket, Type};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Once;

/// A socket bound to `address`. The IPv6 wildcard accepts IPv4 too, and only IPv4 on a host without IPv6.
///
/// # Errors
/// `Configuration`: the address is in use or not this machine's; the text says what to do.
pub fn bind(address: SocketAddr) -> Result<UdpSocket> {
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
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        socket.set_only_v6(false)?;
    }
    grow_buffers(&socket)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

fn grow_buffers(socket: &Socket) -> io::Result<()> {
    socket.set_recv_buffer_size(BUFFER_LEN)?;
    socket.set_send_buffer_size(BUFFER_LEN)?;
    // The kernel doubles what was asked for and shows the double.
    let received = || socket.recv_buffer_size().map(|len| len / 2);
    let sent = || socket.send_buffer_size().map(|len| len / 2);
    // Beyond the limits of the system only a privileged process may go; that others are refused is
    // seen in the sizes below.
    if received()? < BUFFER_LEN {
        let _refused = sockopt::set_socket_recv_buffer_size_force(socket, BUFFER_LEN);
    }
    if sent()? < BUFFER_LEN {
        let _refused = sockopt::set_socket_send_buffer_size_force(socket, BUFFER_LEN);
    }
    let (received, sent) = (received()?, sent()?);
    if received < BUFFER_LEN || sent < BUFFER_LEN {
        static TOLD: Once = Once::new();
        TOLD.call_once(|| {
            tracing::warn!(
                received,
                sent,
                "socket buffers are smaller than {BUFFER_LEN} bytes, so transfers will lose packets and be slow: \
                 as root, run sysctl -w net.core.rmem_max={BUFFER_LEN} net.core.wmem_max={BUFFER_LEN}"
            );
        });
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
}
