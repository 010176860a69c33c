//! A stream that serves as the socket of a quinn endpoint. Each datagram follows its length, a little-endian `u16`.

use crate::error::{Error, Result};
use crate::net::connect::probe::any_like;
use crate::net::connection::EndCode;
use crate::net::{BulkReader, BulkWriter, CONNECT_TIMEOUT};
use crate::sync::lock;
use crate::task;
use bytes::{BufMut, Bytes, BytesMut};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, EndpointConfig, ServerConfig, TokioRuntime, UdpPoller};
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use tokio::sync::mpsc;

/// The datagrams that wait in each direction. Further outgoing ones are dropped, as by a router.
const QUEUED_MAX: usize = 1_024;

/// The two halves of a stream through a relay.
pub(in crate::net) struct Tunnel {
    pub reader: BulkReader,
    pub writer: BulkWriter,
    /// The address of the other end, as the relay sees it.
    pub far_end: SocketAddr,
}

impl Tunnel {
    /// Starts an endpoint whose only peer is the other end. The tunnel closes when the endpoint has no connection and the
    /// time for a handshake has passed. If the tunnel breaks, the endpoint closes.
    pub fn into_endpoint(self, server: Option<ServerConfig>) -> Result<quinn::Endpoint> {
        let (outgoing, to_send) = mpsc::channel(QUEUED_MAX);
        let (received, incoming) = mpsc::channel(QUEUED_MAX);
        let socket = Arc::new(Socket {
            far_end: self.far_end,
            outgoing,
            incoming: Mutex::new(incoming),
        });
        let config = EndpointConfig::default();
        let runtime = Arc::new(TokioRuntime);
        let endpoint = quinn::Endpoint::new_with_abstract_socket(config, server, socket, runtime)
            .map_err(|error| {
            Error::bug("cannot open a tunnel's endpoint").with_source(error)
        })?;
        let quic = endpoint.clone();
        task::spawn(async move {
            let unused = async {
                tokio::time::sleep(CONNECT_TIMEOUT).await;
                quic.wait_idle().await;
            };
            tokio::select! {
                _ = send_all(to_send, self.writer) => {}
                _ = receive_all(self.reader, received) => {}
                () = unused => {}
            }
            quic.close(EndCode::Done.into(), b"the relay has closed the tunnel");
        });
        Ok(endpoint)
    }
}

async fn send_all(mut queue: mpsc::Receiver<Bytes>, mut writer: BulkWriter) -> Result<()> {
    let mut datagrams = Vec::new();
    while queue.recv_many(&mut datagrams, QUEUED_MAX).await > 0 {
        let mut bytes = BytesMut::new();
        for datagram in datagrams.drain(..) {
            bytes.put_u16_le(datagram.len() as u16);
            bytes.put(datagram);
        }
        writer.write(bytes.freeze()).await?;
    }
    Ok(())
}

async fn receive_all(mut reader: BulkReader, queue: mpsc::Sender<Bytes>) -> Result<()> {
    while let Some(datagram) = reader.read_encoded_message().await?
        && queue.send(datagram).await.is_ok()
    {}
    Ok(())
}

#[derive(Debug)]
struct Socket {
    far_end: SocketAddr,
    outgoing: mpsc::Sender<Bytes>,
    incoming: Mutex<mpsc::Receiver<Bytes>>,
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let _lost = (self.outgoing).try_send(Bytes::copy_from_slice(transmit.contents));
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // The task that has closed the queue also closes the endpoint.
        let Some(datagram) = ready!(lock(&self.incoming).poll_recv(cx)) else {
            return Poll::Pending;
        };
        let len = datagram.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&datagram[..len]);
        meta[0] = RecvMeta {
            addr: self.far_end,
            len,
            // quinn splits the buffer by this, and needs progress.
            stride: len.max(1),
            ..RecvMeta::default()
        };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(SocketAddr::new(any_like(self.far_end), 0))
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
