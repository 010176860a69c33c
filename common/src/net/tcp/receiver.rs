//! The client's end of a TCP connection.

use super::socket::Socket;
use super::{failed, put_message, read_encoded_message};
use crate::checksum::Crc;
use crate::codec;
use crate::error::{Code, Error, Result};
use crate::identity::{Identity, tls};
use crate::net::Connection;
use crate::wire::Revision;
use crate::wire::data::ReadReply;
use crate::wire::data::fragment::ReadHeader;
use crate::wire::data::frame::{CRCS_MAX, HEAD_LEN, Head, crcs_of, decode_crcs};
use crate::wire::data::on_behalf::OnBehalf;
use crate::wire::data::tcp::{ALPN, TcpTicket, WELCOME};
use rustls_pki_types::ServerName;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The buffer below TLS. Without it, rustls would make a system call for every 4 KiB.
const ENCRYPTED_BUFFER_LEN: usize = 128 << 10;

/// The buffer of an unencrypted connection only serves the headers. Data goes directly into the caller's memory.
const CLEAR_BUFFER_LEN: usize = 4 << 10;

/// Requests chunk data and receives it, one read at a time.
///
/// No method has a timeout or is cancel-safe. After an error or a cancellation, drop the connection.
pub struct TcpReceiver {
    tls: Box<TlsStream<BufReader<Socket>>>,
    encrypted: bool,
}

impl TcpReceiver {
    /// Connects to the dataserver that issued `ticket` on the connection `quic`. All bytes that arrive are counted in
    /// `received`.
    ///
    /// # Errors
    /// `Unreachable` if the port does not accept the connection; `Disconnected` if the ticket or a certificate is refused.
    pub async fn connect(
        identity: &Identity,
        quic: &Connection,
        ticket: &TcpTicket,
        received: Arc<AtomicU64>,
    ) -> Result<TcpReceiver> {
        let (mut config, _) = tls::dial(&tls::client(identity)?, identity, quic.peer())?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        let name = ServerName::try_from(tls::SERVER_NAME)
            .map_err(|error| Error::bug("invalid TLS server name").with_source(error))?;
        let address = quic.remote_address();
        let stream = TcpStream::connect(address).await.map_err(|error| {
            let text = format!("cannot connect to {address}/tcp ({error})");
            Error::new(Code::Unreachable, text)
        })?;
        stream.set_nodelay(true).map_err(failed)?;
        let buffer_len = if ticket.encrypted { ENCRYPTED_BUFFER_LEN } else { CLEAR_BUFFER_LEN };
        let mut socket = BufReader::with_capacity(buffer_len, Socket::new(stream, received));
        socket.write_all(&ticket.secret).await.map_err(failed)?;
        let handshake = Box::pin(TlsConnector::from(Arc::new(config)).connect(name, socket));
        let mut tls = Box::new(handshake.await.map_err(failed)?);
        if tls.read_u8().await.map_err(failed)? != WELCOME {
            return Err(Error::malformed("unexpected welcome on a TCP connection"));
        }
        Ok(TcpReceiver {
            tls,
            encrypted: ticket.encrypted,
        })
    }

    /// Returns whether an idle connection is still open, as far as this host knows. Does not wait.
    pub fn is_open(&self) -> bool {
        let stream = &self.tls.get_ref().0.get_ref().stream;
        let read = stream.try_read(&mut [0]);
        read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    fn input(&mut self) -> &mut (dyn AsyncRead + Send + Unpin) {
        if self.encrypted { &mut *self.tls } else { self.tls.get_mut().0 }
    }

    /// Sends a request and returns the reply. The caller must receive all its frames before the next request.
    ///
    /// # Errors
    /// `Disconnected`, `Malformed`.
    pub async fn request(&mut self, wanted: &ReadHeader) -> Result<ReadReply> {
        self.request_on_behalf(&OnBehalf::new(None, Revision::LATEST, wanted))
            .await
    }

    /// Like [`TcpReceiver::request`], for a request that may name a user.
    #[doc(hidden)]
    pub async fn request_on_behalf(
        &mut self,
        wanted: &OnBehalf<'_, ReadHeader>,
    ) -> Result<ReadReply> {
        let mut bytes = Vec::new();
        put_message(&mut bytes, wanted)?;
        self.tls.write_all(&bytes).await.map_err(failed)?;
        self.tls.flush().await.map_err(failed)?;
        let what = "a reply to a read";
        let reply = read_encoded_message(self.input(), what, usize::from(u16::MAX)).await?;
        codec::decode(what, &reply)
    }

    /// Receives the start of a frame: its offset in the chunk, its length and its CRCs.
    ///
    /// # Errors
    /// `Disconnected`, `Malformed`.
    pub async fn frame_head(&mut self) -> Result<(u32, u32, Vec<Crc>)> {
        let mut head = [0; HEAD_LEN];
        self.fill(&mut head).await?;
        let Head::Data { offset, len } = Head::decode(&head)? else {
            return Err(Error::malformed("expected a data frame"));
        };
        let mut crcs = [0; 4 * CRCS_MAX];
        let crcs = &mut crcs[..4 * crcs_of(offset, len)];
        self.fill(crcs).await?;
        Ok((offset, len, decode_crcs(crcs)))
    }

    /// Fills `bytes` with the next bytes, which are a frame's data after [`TcpReceiver::frame_head`].
    ///
    /// # Errors
    /// `Disconnected`.
    pub async fn fill(&mut self, bytes: &mut [u8]) -> Result<()> {
        let read = self.input().read_exact(bytes).await;
        read.map(drop).map_err(failed)
    }
}
