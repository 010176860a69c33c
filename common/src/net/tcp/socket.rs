//! The listening socket, and the connected socket below TLS.

use crate::wire::data::tcp::IDLE_TIMEOUT;
use rustix::net::{SendAncillaryBuffer, SendFlags, sockopt};
use socket2::{Domain, Protocol, Type};
use std::io::{self, IoSlice};
use std::net::{Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpListener, TcpStream};

/// Connections that the kernel queues until they are accepted.
const BACKLOG: i32 = 1_024;

/// Listens on `address`. The IPv6 wildcard accepts IPv4 too. Requires a Tokio runtime.
///
/// # Errors
/// The system's, for example because the port is in use.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let domain = Domain::for_address(address);
    let socket = socket2::Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        socket.set_only_v6(false)?;
    }
    // A restarted server must not wait for the connections of its predecessor to time out.
    socket.set_reuse_address(true)?;
    // Accepted sockets inherit the following options.
    sockopt::set_tcp_nodelay(&socket, true)?;
    // Otherwise the kernel would keep the unsent data of a closed connection for many minutes.
    sockopt::set_tcp_user_timeout(&socket, IDLE_TIMEOUT.as_millis() as u32)?;
    // CUBIC shares a link fairly with our QUIC connections, and BBR's pacing measured three times slower on fast links.
    if let Err(error) = sockopt::set_tcp_congestion(&socket, "cubic") {
        tracing::debug!(%error, "using the system's default TCP congestion control");
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// A connected socket that can be shared with a thread that calls sendfile(2).
pub(super) struct Socket {
    pub(super) stream: Arc<TcpStream>,
    /// Counts the bytes received.
    received: Arc<AtomicU64>,
}

impl Socket {
    pub(super) fn new(stream: TcpStream, received: Arc<AtomicU64>) -> Socket {
        Socket {
            stream: Arc::new(stream),
            received,
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.stream.poll_read_ready(cx))?;
            match self.stream.try_read(buffer.initialize_unfilled()) {
                Ok(len) => {
                    buffer.advance(len);
                    self.received.fetch_add(len as u64, Ordering::Relaxed);
                    return Poll::Ready(Ok(()));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let stream = &*self.stream;
        // Not writev(2), which raises SIGPIPE in programs that do not ignore it.
        let send = || {
            let mut control = SendAncillaryBuffer::default();
            let sent = rustix::net::sendmsg(stream, pieces, &mut control, SendFlags::NOSIGNAL);
            sent.map_err(io::Error::from)
        };
        loop {
            ready!(stream.poll_write_ready(cx))?;
            match stream.try_io(Interest::WRITABLE, send) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                sent => return Poll::Ready(sent),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let done = rustix::net::shutdown(&*self.stream, rustix::net::Shutdown::Write);
        Poll::Ready(done.map_err(io::Error::from))
    }
}
