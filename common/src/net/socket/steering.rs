//! Assigns each peer to one of the sockets that share a port.
//!
//! A server also dials from its port, and must do so on the socket that will receive the replies. The kernel's own hash
//! for `SO_REUSEPORT` is secret, so a classic BPF program replaces it with [`socket_of`].
//!
//! The choice depends only on the source address. Connection ids would not do, because receive offload merges the
//! datagrams of all connections between two ports and steers them together.

use libc::{
    BPF_ABS, BPF_ALU, BPF_B, BPF_H, BPF_IND, BPF_JA, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_LDX,
    BPF_MISC, BPF_MOD, BPF_MSH, BPF_MUL, BPF_RET, BPF_RSH, BPF_W, BPF_X, BPF_XOR, sock_filter,
};
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

/// 2^32 divided by the golden ratio, for multiplicative hashing.
const MULTIPLIER: u32 = 0x9e37_79b1;

/// The index of the socket, among `count`, that receives the datagrams of `peer`.
pub(super) fn socket_of(peer: SocketAddr, count: usize) -> usize {
    let key = match peer.ip().to_canonical() {
        IpAddr::V4(ip) => ip.to_bits() ^ u32::from(peer.port()),
        // Extension headers move the port, and the program cannot follow them.
        IpAddr::V6(ip) => ip.to_bits() as u32,
    };
    (key.wrapping_mul(MULTIPLIER) >> 16) as usize % count
}

/// Makes the kernel apply [`socket_of`] to the group of `count` sockets that `socket` belongs to. It numbers them in the
/// order in which they were bound.
pub(super) fn attach(socket: &UdpSocket, count: usize) -> io::Result<()> {
    // Some sandboxes accept every socket option and ignore it. Linux refuses an empty program.
    if set_program(socket, &mut []).is_ok() {
        return Err(io::ErrorKind::Unsupported.into());
    }
    set_program(socket, &mut program(count as u32))
}

/// [`socket_of`] in classic BPF.
fn program(count: u32) -> [sock_filter; 14] {
    let op = |code: u32, k: u32| sock_filter {
        code: code as u16,
        jt: 0,
        jf: 0,
        k,
    };
    let ip_header = |offset: i32| (libc::SKF_NET_OFF + offset) as u32;
    [
        // The IP version.
        op(BPF_LD | BPF_B | BPF_ABS, ip_header(0)),
        op(BPF_ALU | BPF_RSH | BPF_K, 4),
        sock_filter {
            jf: 2,
            ..op(BPF_JMP | BPF_JEQ | BPF_K, 6)
        },
        // IPv6: the last word of the source address.
        op(BPF_LD | BPF_W | BPF_ABS, ip_header(20)),
        op(BPF_JMP | BPF_JA, 5),
        // IPv4: the source port, which follows the header, and the source address.
        op(BPF_LDX | BPF_B | BPF_MSH, ip_header(0)),
        op(BPF_LD | BPF_H | BPF_IND, ip_header(0)),
        op(BPF_MISC | libc::BPF_TAX, 0),
        op(BPF_LD | BPF_W | BPF_ABS, ip_header(12)),
        op(BPF_ALU | BPF_XOR | BPF_X, 0),
        // The hash.
        op(BPF_ALU | BPF_MUL | BPF_K, MULTIPLIER),
        op(BPF_ALU | BPF_RSH | BPF_K, 16),
        op(BPF_ALU | BPF_MOD | BPF_K, count),
        op(BPF_RET | libc::BPF_A, 0),
    ]
}

fn set_program(socket: &UdpSocket, program: &mut [sock_filter]) -> io::Result<()> {
    let program = libc::sock_fprog {
        len: program.len() as u16,
        filter: program.as_mut_ptr(),
    };
    // SAFETY: the option takes a `sock_fprog`. It and the instructions that it points to outlive the call, in which the
    // kernel copies them.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_REUSEPORT_CBPF,
            (&raw const program).cast(),
            size_of::<libc::sock_fprog>() as libc::socklen_t,
        )
    };
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
