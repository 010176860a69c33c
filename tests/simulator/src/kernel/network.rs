//! Non-blocking UDP over IPv4, on a network that delays, reorders, repeats and loses datagrams.

use super::descriptors::{Object, Watch};
use super::threads::Event;
use super::{Answer, Call, Kernel, SECOND, Stop, errno};
use crate::Links;
use libc::*;
use rand::RngExt;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::rc::{Rc, Weak};

const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
const HEADERS_LEN: usize = 28;

/// The datagrams that fit into a socket's receive buffer.
const QUEUE_LEN: usize = 4_096;

/// A slow link drops the datagrams that would wait longer than this.
const QUEUE_TIME_MAX: u64 = SECOND / 5;

pub fn address_of(host: usize) -> Ipv4Addr {
    (FIRST_ADDRESS.to_bits() + host as u32).into()
}

pub struct Datagram {
    hosts: (usize, usize),
    from: SocketAddrV4,
    to: SocketAddrV4,
    /// `None` for the ICMP message "port unreachable".
    bytes: Option<Vec<u8>>,
}

#[derive(Default)]
pub struct Socket {
    pub watch: Watch,
    host: usize,
    local: Cell<Option<SocketAddrV4>>,
    peer: Cell<Option<SocketAddrV4>>,
    is_refused: Cell<bool>,
    queue: RefCell<VecDeque<(SocketAddrV4, Vec<u8>)>>,
}

#[derive(Default)]
pub struct Network {
    pub links: Links,
    /// Until when the first host cannot reach the second.
    pub cuts: BTreeMap<(usize, usize), u64>,
    /// The loss and the bytes per second of single links.
    pub degraded: BTreeMap<(usize, usize), (f64, Option<u64>)>,
    /// The arrival of the last datagram that was in order.
    arrivals: BTreeMap<(usize, usize), u64>,
    ports: BTreeMap<(usize, u16), Weak<Socket>>,
    last_port: u16,
}

impl Network {
    pub fn close_ports(&mut self, host: usize) {
        self.ports.retain(|(owner, _), _| *owner != host);
    }

    fn socket(&self, host: usize, port: u16) -> Option<Rc<Socket>> {
        self.ports.get(&(host, port))?.upgrade()
    }

    fn bind(&mut self, socket: &Rc<Socket>, mut address: SocketAddrV4) -> Answer<SocketAddrV4> {
        let ip = *address.ip();
        if !ip.is_unspecified() && !ip.is_loopback() && ip != address_of(socket.host) {
            return errno(EADDRNOTAVAIL);
        }
        while address.port() == 0 {
            self.last_port = self.last_port.wrapping_add(1).max(32_768);
            if self.socket(socket.host, self.last_port).is_none() {
                address.set_port(self.last_port);
            }
        }
        if self.socket(socket.host, address.port()).is_some() {
            return errno(EADDRINUSE);
        }
        self.ports
            .insert((socket.host, address.port()), Rc::downgrade(socket));
        socket.local.set(Some(address));
        Ok(address)
    }

    fn local(&mut self, socket: &Rc<Socket>) -> Answer<SocketAddrV4> {
        let any = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);
        socket
            .local
            .get()
            .map_or_else(|| self.bind(socket, any), Ok)
    }
}

fn read_address(call: &Call, at: usize) -> SocketAddrV4 {
    let address: sockaddr_in = call.read(at);
    SocketAddrV4::new(
        u32::from_be(address.sin_addr.s_addr).into(),
        u16::from_be(address.sin_port),
    )
}

fn write_address(call: &Call, [at, len_at]: [usize; 2], address: SocketAddrV4) -> Answer {
    call.write(len_at, size_of::<sockaddr_in>() as socklen_t);
    call.output(at, |out: &mut sockaddr_in| {
        (out.sin_family, out.sin_port) = (AF_INET as u16, address.port().to_be());
        out.sin_addr.s_addr = address.ip().to_bits().to_be();
    })
}

/// The length of the datagrams into which a message is split.
fn segment_len(call: &Call, message: &msghdr) -> usize {
    let mut at = message.msg_control as usize;
    while at < message.msg_control as usize + message.msg_controllen {
        let header: cmsghdr = call.read(at);
        if (header.cmsg_level, header.cmsg_type) == (SOL_UDP, UDP_SEGMENT) {
            return call.read::<u16>(at + size_of::<cmsghdr>()).into();
        }
        at += header.cmsg_len.next_multiple_of(8);
    }
    usize::MAX
}

fn receive(call: &Call, socket: &Socket, [buffer, len]: [usize; 2], sender: [usize; 2]) -> Answer {
    if socket.is_refused.take() {
        return errno(ECONNREFUSED);
    }
    let (from, bytes) = socket
        .queue
        .borrow_mut()
        .pop_front()
        .ok_or(Stop::Errno(EAGAIN))?;
    let len = len.min(bytes.len());
    call.buffer(buffer, len).copy_from_slice(&bytes[..len]);
    write_address(call, sender, from).and(Ok(len))
}

impl Kernel {
    pub(super) fn open_socket(&mut self, family: c_int, kind: c_int) -> Answer {
        if (family, kind & 0xff) != (AF_INET, SOCK_DGRAM) {
            return errno(EAFNOSUPPORT);
        }
        let host = self.thread().host;
        self.install(Object::Socket(Rc::new(Socket {
            host,
            ..Socket::default()
        })))
    }

    pub(super) fn socket_call(&mut self, call: &Call) -> Answer {
        let [a, b, c, d, e, f] = call.args;
        let Object::Socket(socket) = self.object(a)? else {
            return errno(ENOTSOCK);
        };
        if self.is_dead() {
            return self.wait(None);
        }
        match call.number {
            SYS_bind => self.network.bind(&socket, read_address(call, b)).and(Ok(0)),
            SYS_connect => {
                socket.peer.set(Some(read_address(call, b)));
                Ok(0)
            }
            SYS_getsockname => write_address(call, [b, c], self.network.local(&socket)?),
            SYS_setsockopt if (b as c_int, c as c_int) == (SOL_SOCKET, SO_REUSEPORT) => {
                errno(ENOPROTOOPT)
            }
            SYS_setsockopt => Ok(0),
            SYS_getsockopt => call.output(d, |value: &mut c_int| {
                *value = match (b as c_int, c as c_int) {
                    (SOL_SOCKET, SO_RCVBUF | SO_SNDBUF) => 1 << 26,
                    (SOL_SOCKET, SO_ERROR) if socket.is_refused.take() => ECONNREFUSED,
                    (SOL_IP, IP_MTU) => self.network.links.mtu as c_int,
                    _ => 0,
                };
            }),
            SYS_sendto => {
                let to = (e != 0)
                    .then(|| read_address(call, e))
                    .or(socket.peer.get());
                self.send(
                    &socket,
                    to.ok_or(Stop::Errno(EDESTADDRREQ))?,
                    call.slice(b, c),
                )
            }
            SYS_sendmsg => {
                let message: msghdr = call.read(b);
                let bytes = call.gather(message.msg_iov as usize, message.msg_iovlen);
                let to = read_address(call, message.msg_name as usize);
                bytes
                    .chunks(segment_len(call, &message))
                    .map(|bytes| self.send(&socket, to, bytes))
                    .sum()
            }
            SYS_recvfrom => receive(call, &socket, [b, c], [e, f]),
            _ => {
                let count = socket.queue.borrow().len().clamp(1, c as u32 as usize);
                for mmsghdr {
                    msg_hdr: header,
                    msg_len,
                } in call.buffer(b, count)
                {
                    let sender = [
                        header.msg_name as usize,
                        &raw mut header.msg_namelen as usize,
                    ];
                    *msg_len =
                        receive(call, &socket, call.read(header.msg_iov as usize), sender)? as u32;
                    (header.msg_controllen, header.msg_flags) = (0, 0);
                }
                Ok(count)
            }
        }
    }

    fn send(&mut self, socket: &Rc<Socket>, to: SocketAddrV4, bytes: &[u8]) -> Answer {
        self.note(bytes);
        let mut from = self.network.local(socket)?;
        let (source, target) = if to.ip().is_loopback() {
            (Ipv4Addr::LOCALHOST, socket.host)
        } else {
            (
                address_of(socket.host),
                to.ip().to_bits().wrapping_sub(FIRST_ADDRESS.to_bits()) as usize,
            )
        };
        if from.ip().is_unspecified() {
            from.set_ip(source);
        }
        if target != socket.host && bytes.len() + HEADERS_LEN > self.network.links.mtu {
            return errno(EMSGSIZE);
        }
        for _ in 0..=u8::from(self.random.random_bool(self.network.links.duplication)) {
            self.transmit(Datagram {
                hosts: (socket.host, target),
                from,
                to,
                bytes: Some(bytes.to_vec()),
            });
        }
        Ok(bytes.len())
    }

    fn transmit(&mut self, datagram: Datagram) {
        let Network {
            links,
            cuts,
            degraded,
            arrivals,
            ..
        } = &mut self.network;
        let (loss, rate) = degraded.get(&datagram.hosts).copied().unwrap_or_default();
        if cuts
            .get(&datagram.hosts)
            .is_some_and(|until| *until > self.now)
            || self.random.random_bool(links.loss.max(loss))
        {
            return;
        }
        let delay = links.delay.as_nanos() as u64;
        let mut at = self.now + self.random.random_range(delay / 2..=delay * 3 / 2);
        if self.random.random_bool(links.reordering) {
            at += self
                .random
                .random_range(0..=links.lateness.as_nanos() as u64);
        } else {
            let last = arrivals.entry(datagram.hosts).or_default();
            at = at.max(*last);
            if let Some(rate) = rate {
                if at > self.now + QUEUE_TIME_MAX {
                    return;
                }
                at += datagram.bytes.as_ref().map_or(0, Vec::len) as u64 * SECOND / rate;
            }
            *last = at;
        }
        self.threads.add_event(at, Event::Arrival(datagram));
    }

    pub(super) fn deliver(
        &mut self,
        Datagram {
            hosts: (source, target),
            from,
            to,
            bytes,
        }: Datagram,
    ) {
        match (self.network.socket(target, to.port()), bytes) {
            (Some(socket), Some(bytes)) if socket.queue.borrow().len() < QUEUE_LEN => {
                socket.queue.borrow_mut().push_back((from, bytes));
                socket.watch.notify(EPOLLIN, &mut self.threads);
            }
            (Some(socket), None) if socket.peer.get() == Some(from) => {
                socket.is_refused.set(true);
                socket.watch.notify(EPOLLERR, &mut self.threads);
            }
            (None, Some(_)) if self.hosts.get(target).is_some_and(|host| host.has_power) => {
                self.transmit(Datagram {
                    hosts: (target, source),
                    from: to,
                    to: from,
                    bytes: None,
                });
            }
            _ => {}
        }
    }
}
