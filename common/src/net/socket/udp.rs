//! A UDP socket as quinn uses it.
//!
//! The runtime watches a socket for space only while it is full. Otherwise the kernel would wake a worker for every
//! datagram that has left.

use super::batch::TRANSMIT_SEGMENTS;
use super::driver;
use crate::sync::lock;
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// quinn sizes each receive buffer for this many of the largest datagrams. Receive offload merges at most 64 KiB, which
/// is a few bytes more than one.
const RECEIVE_SEGMENTS: usize = 2;

/// One of the sockets that share a port.
#[derive(Debug)]
pub(super) struct Udp {
    /// All sockets of the port. They close together, because the kernel renumbers the others when one closes.
    group: Arc<[(AsyncFd<UdpSocket>, UdpSocketState)]>,
    index: usize,
    /// While the socket is full, a second descriptor of it that is watched for space.
    full: Mutex<Option<Arc<AsyncFd<UdpSocket>>>>,
}

impl Udp {
    /// Registers a group of sockets with the tokio runtime.
    pub(super) fn wrap(group: Vec<UdpSocket>) -> io::Result<Vec<Arc<Udp>>> {
        let register = |socket: UdpSocket| {
            let state = UdpSocketState::new((&socket).into())?;
            Ok((watch(socket, Interest::READABLE)?, state))
        };
        let group: Arc<[_]> = group.into_iter().map(register).collect::<io::Result<_>>()?;
        let member = |index| {
            Arc::new(Udp {
                group: Arc::clone(&group),
                index,
                full: Mutex::default(),
            })
        };
        Ok((0..group.len()).map(member).collect())
    }

    /// Passes a transmit to the kernel. Failures other than `WouldBlock` count as packet loss.
    pub(super) fn send_now(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Err(error) = self.state().send(self.io().into(), transmit) else {
            return Ok(());
        };
        let mut full = lock(&self.full);
        if full.is_none() {
            *full = self.watch_for_space();
        }
        // Without a watch, nothing would wake the sender.
        if full.is_some() { Err(error) } else { Ok(()) }
    }

    /// Registers a second descriptor. That reports the socket at once if it has space by now.
    fn watch_for_space(&self) -> Option<Arc<AsyncFd<UdpSocket>>> {
        tokio::runtime::Handle::try_current().ok()?;
        let socket = self.io().get_ref().try_clone().ok()?;
        watch(socket, Interest::WRITABLE).ok().map(Arc::new)
    }

    /// Waits until `watched` reports space, and ends that watch.
    async fn wait_for_space(self: Arc<Self>, watched: Arc<AsyncFd<UdpSocket>>) -> io::Result<()> {
        let ready = watched.writable().await.map(drop);
        lock(&self.full).take_if(|current| Arc::ptr_eq(current, &watched));
        ready
    }

    fn io(&self) -> &AsyncFd<UdpSocket> {
        &self.group[self.index].0
    }

    fn state(&self) -> &UdpSocketState {
        &self.group[self.index].1
    }
}

fn watch(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    // SAFETY: The socket owns its descriptor, and is never replaced inside the `AsyncFd`.
    Ok(unsafe { AsyncFd::register_with_interest(socket, interest) }?)
}

impl AsyncUdpSocket for Udp {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable {
            socket: self,
            waiting: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        driver::send(self, transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut count = 0;
        while count == 0 {
            let mut readable = ready!(self.io().poll_read_ready(cx))?;
            // Errors of an unconnected UDP socket concern single datagrams.
            let _drained = readable.try_io(|_| {
                count = self.state().recv(self.io().into(), buffers, meta)?;
                // Unused buffers prove that the socket is empty, which saves the call that would find out.
                if count < buffers.len() {
                    Err(io::ErrorKind::WouldBlock.into())
                } else {
                    Ok(())
                }
            });
        }
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io().get_ref().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state().max_gso_segments().min(TRANSMIT_SEGMENTS)
    }

    fn max_receive_segments(&self) -> usize {
        RECEIVE_SEGMENTS
    }

    fn may_fragment(&self) -> bool {
        self.state().may_fragment()
    }
}

/// Lets one task wait until a socket has space. `poll_write_ready` would wake only the last of several.
struct Writable {
    socket: Arc<Udp>,
    waiting: Option<Waiting>,
}

type Waiting = Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>;

impl UdpPoller for Writable {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Writable { socket, waiting } = self.get_mut();
        let space = match waiting {
            Some(space) => space,
            None => {
                let Some(watched) = lock(&socket.full).clone() else {
                    return Poll::Ready(Ok(()));
                };
                waiting.insert(Box::pin(Arc::clone(socket).wait_for_space(watched)))
            }
        };
        let result = ready!(space.as_mut().poll(cx));
        *waiting = None;
        Poll::Ready(result)
    }
}

impl fmt::Debug for Writable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Writable").field(&self.socket).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test]
    #[ignore = "needs root"]
    async fn every_sender_continues_once_a_full_socket_has_space() {
        // SAFETY: The call takes no pointer, and changes only this thread's network namespace.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0);
        let slow =
            "ip link set lo up && tc qdisc add dev lo root tbf rate 100mbit burst 10k limit 10m";
        let status = Command::new("sh").args(["-c", slow]).status();
        assert!(status.unwrap().success());
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let socket = Udp::wrap(vec![socket]).unwrap().remove(0);
        let refusals = Arc::new(AtomicUsize::new(0));
        let mut senders = tokio::task::JoinSet::new();
        for _ in 0..4 {
            let (socket, refusals) = (Arc::clone(&socket), Arc::clone(&refusals));
            senders.spawn(async move {
                let mut poller = Arc::clone(&socket).create_io_poller();
                let transmit = Transmit {
                    destination: socket.local_addr().unwrap(),
                    ecn: None,
                    contents: &[0; 1_200],
                    segment_size: None,
                    src_ip: None,
                };
                for _ in 0..1_000 {
                    while socket.send_now(&transmit).is_err() {
                        refusals.fetch_add(1, Ordering::Relaxed);
                        let space = std::future::poll_fn(|cx| poller.as_mut().poll_writable(cx));
                        space.await.unwrap();
                    }
                }
            });
        }
        senders.join_all().await;
        // A sender that spins would be refused far more often.
        assert!((1..4_000).contains(&refusals.load(Ordering::Relaxed)));
    }
}
