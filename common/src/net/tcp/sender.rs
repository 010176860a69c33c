//! The dataserver's end of a TCP connection.

use super::socket::Socket;
use super::{failed, put_message, read_encoded_message};
use crate::error::{Code, Error, Result};
use crate::identity::{Identity, hash_of, tls};
use crate::ids::Uid;
use crate::net::Connection;
use crate::wire::data::ReadReply;
use crate::wire::data::fragment::ReadHeader;
use crate::wire::data::on_behalf;
use crate::wire::data::tcp::{ALPN, REQUEST_LEN_MAX, WELCOME};
use bytes::Buf;
use rustix::net::SendFlags;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// The bytes that are encrypted for one system call. They stay in the CPU cache until the kernel copies them.
const BATCH_LEN: usize = 256 << 10;

/// Receives requests and sends chunk data, one read at a time.
///
/// No method has a timeout or is cancel-safe. After an error or a cancellation, drop the connection.
pub struct TcpSender {
    tls: Box<TlsStream<Socket>>,
    encrypted: bool,
    /// A reply that leaves together with the next bytes, so that the client wakes up once for both.
    queued: Vec<u8>,
}

impl TcpSender {
    /// Completes a connection that has presented a ticket, which was issued on the connection `quic`.
    ///
    /// # Errors
    /// `Disconnected` if the handshake fails; `NotPermitted` if the certificate is not the one of `quic`.
    pub async fn accept(
        identity: &Identity,
        quic: &Connection,
        stream: TcpStream,
        encrypted: bool,
    ) -> Result<TcpSender> {
        let mut config = tls::server(identity)?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        let socket = Socket::new(stream, Arc::default());
        let handshake = Box::pin(TlsAcceptor::from(Arc::new(config)).accept(socket));
        let mut tls = Box::new(handshake.await.map_err(failed)?);
        let certificates = tls.get_ref().1.peer_certificates().unwrap_or_default();
        if certificates.first().map(hash_of) != Some(quic.peer_hash()) {
            let text = format!(
                "a ticket of {} was presented with another certificate",
                quic.peer()
            );
            return Err(Error::new(Code::NotPermitted, text));
        }
        tls.get_mut().1.set_buffer_limit(Some(BATCH_LEN));
        tls.write_all(&[WELCOME]).await.map_err(failed)?;
        tls.flush().await.map_err(failed)?;
        Ok(TcpSender {
            tls,
            encrypted,
            queued: Vec::new(),
        })
    }

    /// Returns whether replies and data are encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.encrypted
    }

    /// Receives the next request.
    ///
    /// # Errors
    /// `Disconnected`, also when the client is done; `Malformed`.
    pub async fn next_request(&mut self) -> Result<ReadHeader> {
        Ok(self.next_request_on_behalf().await?.1)
    }

    /// Like [`TcpSender::next_request`], with the user that the client names.
    #[doc(hidden)]
    pub async fn next_request_on_behalf(&mut self) -> Result<(Option<Uid>, ReadHeader)> {
        let request = read_encoded_message(&mut *self.tls, "a read request", REQUEST_LEN_MAX);
        let request = request.await?;
        let (user, header) = on_behalf::split(&request);
        Ok((user, ReadHeader::decode(header)?))
    }

    /// Sends the reply to a request. If it announces frames, it leaves with the first one.
    ///
    /// # Errors
    /// `Disconnected`.
    pub async fn reply(&mut self, reply: &ReadReply) -> Result<()> {
        put_message(&mut self.queued, reply)?;
        match reply {
            ReadReply::Data { .. } => Ok(()),
            ReadReply::Failed(_) => self.send(&[], &[]).await,
        }
    }

    /// Sends a frame: its head and CRCs, and its data.
    ///
    /// # Errors
    /// `Disconnected`.
    pub async fn send(&mut self, prefix: &[u8], data: &[u8]) -> Result<()> {
        let head = self.take_head(prefix);
        let mut all = Buf::chain(&head[..], data);
        if !self.encrypted {
            let socket = self.tls.get_mut().0;
            return socket.write_all_buf(&mut all).await.map_err(failed);
        }
        self.tls.write_all_buf(&mut all).await.map_err(failed)?;
        self.tls.flush().await.map_err(failed)
    }

    /// Sends the head and CRCs of a frame, and returns the socket, to which the caller must write the data.
    ///
    /// # Errors
    /// `Disconnected`; `Bug` if the connection is encrypted.
    pub async fn send_prefix(&mut self, prefix: &[u8]) -> Result<Arc<TcpStream>> {
        if self.encrypted {
            return Err(Error::bug("an encrypted connection cannot bypass TLS"));
        }
        let head = self.take_head(prefix);
        let stream = Arc::clone(&self.tls.get_ref().0.stream);
        let mut rest = &head[..];
        while !rest.is_empty() {
            let flags = SendFlags::MORE | SendFlags::NOSIGNAL;
            let send = || rustix::net::send(&*stream, rest, flags).map_err(io::Error::from);
            let sent = stream.async_io(Interest::WRITABLE, send).await;
            rest = &rest[sent.map_err(failed)?..];
        }
        Ok(stream)
    }

    fn take_head(&mut self, prefix: &[u8]) -> Vec<u8> {
        self.queued.extend_from_slice(prefix);
        std::mem::take(&mut self.queued)
    }
}
