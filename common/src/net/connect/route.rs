//! Queries the kernel's routing table. Nothing here sends a packet.

use rustix::net::sockopt;
use socket2::{Domain, Socket, Type};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};

/// Whether an address belongs to this machine. With `ip_nonlocal_bind` a socket can be bound to any, but IPv4 has no route
/// from a foreign one, and IPv6 does not choose one as the source.
pub(in crate::net) fn is_local(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let source = || {
        let socket = UdpSocket::bind((
            if ip.is_ipv4() { ip } else { Ipv6Addr::UNSPECIFIED.into() },
            0,
        ))?;
        // This sends nothing.
        socket.connect((ip, 9))?;
        socket.local_addr()
    };
    ip.is_loopback() || ip.is_unspecified() || source().is_ok_and(|source| source.ip() == ip)
}

/// The MTU of the route to `peer`, as far as the kernel knows it. A later hop may have a smaller one.
pub(in crate::net) fn mtu(mut peer: SocketAddr) -> Option<u32> {
    peer.set_ip(peer.ip().to_canonical());
    let socket = Socket::new(Domain::for_address(peer), Type::DGRAM, None).ok()?;
    socket.connect(&peer.into()).ok()?;
    match peer {
        SocketAddr::V4(_) => sockopt::ip_mtu(&socket).ok(),
        SocketAddr::V6(_) => sockopt::ipv6_mtu(&socket).ok(),
    }
}
