//! Accepts connections, and tells IPC from data transfer by the first byte.

mod backend;
mod slots;

use crate::gateway::Gateway;
use crate::{datanode, ipc};
use backend::GatewayBackend;
use quarry_common::{Code, Error, Result};
use slots::Slots;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;

pub(crate) use slots::Slot;

/// The tasks of a job connect at the same moment.
const BACKLOG: u32 = 4_096;

/// The pause after a failed `accept`, which usually means that no file descriptor is left.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// A flood must not fill the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The silence after which the kernel probes whether a peer's machine is still there.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);

pub(crate) fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr)> {
    let bind = || -> io::Result<_> {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        let listener = socket.listen(BACKLOG)?;
        let bound = listener.local_addr()?;
        Ok((listener, bound))
    };
    bind().map_err(|error| {
        let text = format!("cannot listen on {address}: {error}; choose another address or port");
        Error::new(Code::Configuration, text)
    })
}

/// Serves connections until it is dropped.
pub(crate) async fn accept(gateway: Arc<Gateway>, listener: TcpListener) {
    let limits = &gateway.config.limits;
    let slots = Slots::new(limits.connections, limits.connections_per_address);
    let ipc = Arc::new(ipc::Shared::new(limits.clone(), gateway.stop.clone()));
    let mut warned_at: Option<Instant> = None;
    loop {
        let problem = match listener.accept().await {
            Ok((stream, peer)) => {
                let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
                if let Some(slot) = slots.take(peer.ip()) {
                    let serving = serve(Arc::clone(&gateway), Arc::clone(&ipc), stream, peer, slot);
                    gateway.stop.spawn("hdfs connection", serving);
                    continue;
                }
                format!(
                    "{peer} exceeds the limit of {} connections, or {} for each address",
                    limits.connections, limits.connections_per_address
                )
            }
            Err(error) => {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                error.to_string()
            }
        };
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            tracing::warn!("refusing connections: {problem}");
            warned_at = Some(Instant::now());
        }
    }
}

async fn serve(
    gateway: Arc<Gateway>,
    ipc: Arc<ipc::Shared>,
    stream: TcpStream,
    peer: SocketAddr,
    slot: Slot,
) {
    let (stop, slot) = (gateway.stop.clone(), Arc::new(slot));
    let serving = async {
        stream.set_nodelay(true)?;
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_TIME);
        SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
        // Stays an invalid value if the peer closes at once.
        let mut first = [u8::MAX];
        let limit = gateway.config.limits.handshake_timeout;
        tokio::select! {
            peeked = timeout(limit, stream.peek(&mut first)) => peeked??,
            () = stop.stopped() => return Ok(()),
        };
        match first[0] {
            b'h' => {
                let (backend, halves) = (GatewayBackend { gateway, peer }, stream.into_split());
                Box::pin(ipc::serve(&ipc, &backend, halves, || slot.establish())).await
            }
            // The high byte of the data transfer version.
            0 => {
                tokio::select! {
                    () = Box::pin(datanode::serve(gateway, stream, Arc::clone(&slot))) => {}
                    () = stop.stopped() => {}
                }
                Ok(())
            }
            _ => Err(io::Error::other("neither Hadoop IPC nor data transfer")),
        }
    };
    if let Some(Err(error)) = slot.evicted.run_until_cancelled(serving).await {
        tracing::debug!(%peer, %error, "closed a connection");
    }
}
