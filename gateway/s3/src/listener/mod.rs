//! Accepts connections, and serves HTTP/1.1 on them.

mod body;
mod chunks;
mod handler;
pub(crate) mod tls;

use crate::exchange::Peer;
use crate::gateway::Gateway;
use crate::request::Pipeline;
use handler::Handler;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use quarry_monitor::tcp::socket::Socket;
use quarry_monitor::tcp::{self, Acceptor};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

/// The limit on the headers of a request. Each item of user metadata is a header.
const HEADERS_MAX: usize = 512;

/// The number of connections that get large buffers. Those are faster, but a paused connection keeps them.
const LARGE_CONNECTIONS_MAX: usize = 128;

/// The sizes of hyper's buffers.
const LARGE_BUFFER_LEN: usize = 408 << 10;
const SMALL_BUFFER_LEN: usize = 64 << 10;

/// The data that the kernel holds for a connection with small buffers. Without a limit, it is several megabytes.
const UNSENT_LEN_MAX: u32 = 128 << 10;

pub(crate) fn bind(address: SocketAddr) -> quarry_common::Result<(TcpListener, SocketAddr)> {
    let (listener, address) = tcp::bind(address)?;
    // Connections inherit this. BBR, the default of some systems, is several times slower on fast local links.
    if let Err(error) = rustix::net::sockopt::set_tcp_congestion(&listener, "cubic") {
        tracing::debug!(%error, "using the system's default TCP congestion control");
    }
    Ok((listener, address))
}

/// Serves connections until it is dropped.
pub(crate) async fn accept(
    gateway: Arc<Gateway>,
    pipeline: Arc<Pipeline>,
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
) {
    let limits = &gateway.config.limits;
    let mut acceptor = Acceptor::new(listener, limits.connections, limits.connections_per_address);
    let large = Arc::new(Semaphore::new(LARGE_CONNECTIONS_MAX));
    loop {
        let (stream, address, slot) = acceptor.accept().await;
        let peer = Peer {
            address,
            slot,
            disconnected: CancellationToken::new(),
            has_unread_body: Arc::default(),
            large_buffers: Arc::clone(&large).try_acquire_owned().ok(),
        };
        let handler = Handler {
            gateway: Arc::clone(&gateway),
            pipeline: Arc::clone(&pipeline),
            peer: Arc::new(peer),
        };
        gateway
            .stop
            .spawn("s3 connection", serve(handler, stream, tls.clone()));
    }
}

/// Serves a connection until it ends. Its errors concern only the client, so they are logged at debug level.
async fn serve(handler: Handler, stream: TcpStream, tls: Option<TlsAcceptor>) {
    let peer = Arc::clone(&handler.peer);
    let serving = Box::pin(serve_stream(handler, stream, tls));
    if let Some(Err(error)) = peer.slot.evicted.run_until_cancelled(serving).await {
        tracing::debug!(peer = %peer.address, %error, "closed a connection");
    }
    peer.disconnected.cancel();
}

async fn serve_stream(
    handler: Handler,
    stream: TcpStream,
    tls: Option<TlsAcceptor>,
) -> io::Result<()> {
    let gateway = Arc::clone(&handler.gateway);
    let limits = &gateway.config.limits;
    stream.set_nodelay(true)?;
    if handler.peer.large_buffers.is_none()
        && let Err(error) = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_LEN_MAX)
    {
        tracing::debug!(%error, "cannot limit the unsent data of a connection");
    }
    let has_unread_body = Arc::clone(&handler.peer.has_unread_body);
    let socket = Socket::new(stream, limits.stall_timeout, has_unread_body);
    let Some(tls) = tls else {
        return Box::pin(serve_requests(handler, socket)).await;
    };
    let handshake = Box::pin(tls.accept(socket));
    let stream = tokio::select! {
        accepted = timeout(limits.handshake_timeout, handshake) => accepted??,
        () = gateway.stop.stopped() => return Ok(()),
    };
    Box::pin(serve_requests(handler, stream)).await
}

async fn serve_requests<S>(handler: Handler, stream: S) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let gateway = Arc::clone(&handler.gateway);
    let limits = &gateway.config.limits;
    let buffer_len = match handler.peer.large_buffers {
        Some(_) => LARGE_BUFFER_LEN,
        None => SMALL_BUFFER_LEN,
    };
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.idle_timeout)
        .max_header_size(limits.head_len)
        .max_buf_size(limits.head_len.max(buffer_len))
        .max_headers(HEADERS_MAX)
        .serve_connection(TokioIo::new(stream), handler);
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        ended = connection.as_mut() => return ended.map_err(io::Error::other),
        () = gateway.stop.stopped() => {}
    }
    connection.as_mut().graceful_shutdown();
    connection.await.map_err(io::Error::other)
}
