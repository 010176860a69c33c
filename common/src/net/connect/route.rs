//! Queries the kernel's routing table. Nothing here sends a packet.

use rustix::net::sockopt;
use socket2::{Domain, Socket, Type};
use std::net::{IpAddr, SocketAddr, UdpSocket};

/// Whether an address belongs to this machine: a socket can be bound to no other.
pub(in crate::net) fn is_local(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback() || UdpSocket::bind((ip, 0)).is_ok()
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
