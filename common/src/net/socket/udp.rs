//! A UDP socket as quinn uses it.

use super::batch::TRANSMIT_SEGMENTS;
use super::driver;
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// quinn sizes each receive buffer for this many of the largest datagrams. Receive offload merges at most 64 KiB, which
/// is a few bytes more than one.
const RECEIVE_SEGMENTS: usize = 2;

/// One of the sockets that share a port.
#[derive(Debug)]
pub(super) struct Udp {
    /// They close together, because the kernel renumbers the others when one closes.
    group: Arc<[(UdpSocket, UdpSocketState)]>,
    index: usize,
}

impl Udp {
    /// Registers a group of sockets with the tokio runtime.
    pub(super) fn wrap(group: Vec<std::net::UdpSocket>) -> io::Result<Vec<Arc<Udp>>> {
        let register = |socket: std::net::UdpSocket| {
            let state = UdpSocketState::new((&socket).into())?;
            Ok((UdpSocket::from_std(socket)?, state))
        };
        let group: Arc<[_]> = group.into_iter().map(register).collect::<io::Result<_>>()?;
        let member = |index| {
            let group = Arc::clone(&group);
            Arc::new(Udp { group, index })
        };
        Ok((0..group.len()).map(member).collect())
    }

    /// Passes a transmit to the kernel. Failures other than `WouldBlock` count as packet loss.
    pub(super) fn send_now(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let send = || self.state().send(self.io().into(), transmit);
        self.io().try_io(Interest::WRITABLE, send)
    }

    fn io(&self) -> &UdpSocket {
        &self.group[self.index].0
    }

    fn state(&self) -> &UdpSocketState {
        &self.group[self.index].1
    }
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
            ready!(self.io().poll_recv_ready(cx))?;
            // Errors of an unconnected UDP socket concern single datagrams.
            let _drained = self.io().try_io(Interest::READABLE, || {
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
        self.io().local_addr()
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

/// Lets one task wait until a socket has space. `poll_send_ready` would wake only the last of several.
struct Writable {
    socket: Arc<Udp>,
    waiting: Option<Waiting>,
}

type Waiting = Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>;

impl UdpPoller for Writable {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Writable { socket, waiting } = self.get_mut();
        let mut result = socket.io().try_io(Interest::WRITABLE, || Ok(()));
        if result.is_err() {
            let socket = Arc::clone(socket);
            let start = || -> Waiting { Box::pin(async move { socket.io().writable().await }) };
            result = ready!(waiting.get_or_insert_with(start).as_mut().poll(cx));
        }
        *waiting = None;
        Poll::Ready(result)
    }
}

impl fmt::Debug for Writable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Writable").field(&self.socket).finish()
    }
}
