//! A UDP proxy between one dialer and a server, which can delay datagrams, drop large ones and change its address.

use super::*;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::net::UdpSocket;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until};

pub(super) struct Proxy {
    /// The address to dial.
    pub(super) address: SocketAddr,
    len_max: AtomicUsize,
    dropped: AtomicUsize,
    rebind: Notify,
}

fn bind() -> Arc<UdpSocket> {
    let socket = std::net::UdpSocket::bind(LOOPBACK).unwrap();
    let buffers = socket2::SockRef::from(&socket);
    buffers.set_recv_buffer_size(BUFFER_LEN).unwrap();
    socket.set_nonblocking(true).unwrap();
    Arc::new(UdpSocket::from_std(socket).unwrap())
}

impl Proxy {
    /// Forwards to `server`, with `delay` in each direction.
    pub(super) fn start(server: SocketAddr, delay: Duration) -> Arc<Proxy> {
        let outside = bind();
        let proxy = Arc::new(Proxy {
            address: outside.local_addr().unwrap(),
            len_max: AtomicUsize::new(usize::MAX),
            dropped: AtomicUsize::new(0),
            rebind: Notify::new(),
        });
        tokio::spawn(Arc::clone(&proxy).run(outside, server, delay));
        proxy
    }

    /// Silently drops longer datagrams from now on.
    pub(super) fn limit(&self, len_max: usize) {
        self.len_max.store(len_max, Ordering::SeqCst);
    }

    pub(super) fn dropped(&self) -> usize {
        self.dropped.load(Ordering::SeqCst)
    }

    /// Talks to the server from another port, as a NAT does after it has lost its state.
    pub(super) async fn change_address(&self) {
        self.rebind.notify_one();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    async fn run(self: Arc<Self>, outside: Arc<UdpSocket>, server: SocketAddr, delay: Duration) {
        type Delayed = (Instant, Arc<UdpSocket>, SocketAddr, Vec<u8>);
        let (line, mut delayed) = mpsc::unbounded_channel::<Delayed>();
        tokio::spawn(async move {
            while let Some((at, socket, to, datagram)) = delayed.recv().await {
                if at > Instant::now() {
                    sleep_until(at).await;
                }
                let _lost = socket.send_to(&datagram, to).await;
            }
        });
        let (mut inside, mut dialer) = (bind(), server);
        let (mut request, mut reply) = (vec![0; 1 << 16], vec![0; 1 << 16]);
        loop {
            let next = tokio::select! {
                biased;
                () = self.rebind.notified() => None,
                Ok(len) = inside.recv(&mut reply) => Some((&outside, dialer, &reply[..len])),
                Ok((len, from)) = outside.recv_from(&mut request) => {
                    // The probes that accompany a handshake come from ports of their own, and are not forwarded.
                    if request[1..].starts_with(&[0x1a, 0x2a, 0x3a, 0x4a]) {
                        continue;
                    }
                    dialer = from;
                    Some((&inside, server, &request[..len]))
                }
            };
            match next {
                None => inside = bind(),
                Some((_, _, datagram)) if datagram.len() > self.len_max.load(Ordering::SeqCst) => {
                    self.dropped.fetch_add(1, Ordering::SeqCst);
                }
                Some((socket, to, datagram)) => {
                    let at = Instant::now() + delay;
                    let _ended = line.send((at, Arc::clone(socket), to, datagram.to_vec()));
                }
            }
        }
    }
}
