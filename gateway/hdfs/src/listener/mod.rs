//! Accepts connections, and tells IPC from data transfer by the first byte.

mod backend;

use crate::auth::refusals;
use crate::gateway::Gateway;
use crate::sasl::stream::Streams;
use crate::{datanode, ipc};
use backend::GatewayBackend;
use quarry_monitor::tcp::Acceptor;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

pub(crate) use quarry_monitor::tcp::{Slot, bind};

/// The silence after which the kernel probes whether a peer's machine is still there.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);

/// Serves connections until it is dropped.
pub(crate) async fn accept(gateway: Arc<Gateway>, listener: TcpListener) {
    let limits = &gateway.config.limits;
    let mut acceptor = Acceptor::new(listener, limits.connections, limits.connections_per_address);
    let ipc = Arc::new(ipc::Shared::new(limits.clone(), gateway.stop.clone()));
    loop {
        let (stream, peer, slot) = acceptor.accept().await;
        let serving = serve(Arc::clone(&gateway), Arc::clone(&ipc), stream, peer, slot);
        gateway.stop.spawn("hdfs connection", serving);
    }
}

async fn serve(
    gateway: Arc<Gateway>,
    ipc: Arc<ipc::Shared>,
    stream: TcpStream,
    peer: SocketAddr,
    slot: Slot,
) {
    let stop = gateway.stop.clone();
    let slot = Arc::new(slot);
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
        let gateway = Arc::clone(&gateway);
        let streams = Streams::new(stream.into_split());
        match first[0] {
            b'h' => {
                let backend = GatewayBackend { gateway, peer };
                Box::pin(ipc::serve(&ipc, &backend, streams, || slot.establish())).await
            }
            // 0 is the high byte of the data transfer version.
            byte if byte == 0 || byte == datanode::MAGIC[0] => {
                let serving = datanode::serve(gateway, streams, peer, Arc::clone(&slot));
                tokio::select! {
                    // A write gets the chance to announce the restart to its client.
                    biased;
                    served = Box::pin(serving) => served,
                    () = stop.stopped() => Ok(()),
                }
            }
            _ => Err(io::Error::other("neither Hadoop IPC nor data transfer")),
        }
    };
    if let Some(Err(error)) = slot.evicted.run_until_cancelled(serving).await {
        match error.kind() {
            io::ErrorKind::PermissionDenied => refusals::login(&gateway, peer, error.to_string()),
            _ => tracing::debug!(%peer, %error, "closed a connection"),
        }
    }
}
