//! An authenticated connection to one peer, and the types of its streams.

use super::process_limits::ProcessLimits;
use super::relay::{Leg, Relay};
use super::streams::hello::Hello;
use crate::error::{Code, Error, Result};
use crate::identity::{Credential, PeerName, tls};
use crate::ids::ProcessNumber;
use crate::net::SyncFuture;
use crate::time::Nanos;
use crate::version::Build;
use crate::wire::Revision;
use crate::wire::origin::Origin;
use quinn::crypto::rustls::HandshakeData;
use quinn::{ConnectionError, RecvStream, SendStream, VarInt};
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, OwnedSemaphorePermit};
use tokio::task::JoinSet;

/// The purpose of a stream, sent as its first byte. Numbers are stable on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum StreamType {
    /// Requests to a metaserver.
    MetaRequests = 1,
    /// Requests to a dataserver.
    DataRequests = 2,
    /// One chunk being written.
    WriteChunk = 3,
    /// One chunk being read.
    ReadChunk = 4,
    /// Raft between metaservers.
    Raft = 5,
    /// An invalidation stream, on which a server notifies the client that dialled it.
    Push = 6,
    /// A snapshot of a shard's state between metaservers.
    RaftSnapshot = 7,
    /// Like `Push`, for the shard whose [id](crate::ids::ShardId) is the first message.
    ShardPush = 8,
    /// One fragment of an erasure-coded chunk being written, between dataservers.
    WriteFragment = 9,
}

impl StreamType {
    /// All stream types.
    pub const ALL: [StreamType; 9] = [
        StreamType::MetaRequests,
        StreamType::DataRequests,
        StreamType::WriteChunk,
        StreamType::ReadChunk,
        StreamType::Raft,
        StreamType::Push,
        StreamType::RaftSnapshot,
        StreamType::ShardPush,
        StreamType::WriteFragment,
    ];

    fn from_byte(byte: u8) -> Option<StreamType> {
        StreamType::ALL
            .into_iter()
            .find(|known| *known as u8 == byte)
    }

    /// Small messages overtake bulk data that waits on the same connection.
    fn priority(self) -> i32 {
        match self {
            StreamType::MetaRequests
            | StreamType::DataRequests
            | StreamType::Raft
            | StreamType::Push
            | StreamType::ShardPush => 1,
            StreamType::WriteChunk
            | StreamType::ReadChunk
            | StreamType::RaftSnapshot
            | StreamType::WriteFragment => 0,
        }
    }
}

/// Why a stream or a connection was ended, for the other end (QUIC application error codes).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(super) enum EndCode {
    /// A normal close.
    Done = 0,
    /// The stream's first byte is unknown, or did not arrive.
    UnknownStream = 1,
    /// The peer broke the protocol on this stream.
    Malformed = 2,
    /// The peer may not connect here.
    NotAllowed = 3,
    /// A concurrency limit was reached.
    Overloaded = 4,
}

impl From<EndCode> for VarInt {
    fn from(code: EndCode) -> VarInt {
        VarInt::from_u32(code as u32)
    }
}

/// The minimum interval between warnings that peers refuse this server.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A stream is refused unless its first byte arrives within this time.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long opening a stream waits while the peer's stream limit is reached.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// An authenticated connection. Cheap to clone; the QUIC connection ends when it is closed, or when
/// the last clone and the last stream are dropped.
#[derive(Clone)]
pub struct Connection {
    inner: Arc<Inner>,
}

struct Inner {
    quic: quinn::Connection,
    credential: Credential,
    build: Build,
    clock_ahead_ms: Option<i64>,
    limits: Option<ProcessLimits>,
    origin: Option<Origin>,
    peer_process: Option<ProcessNumber>,
    revision: Revision,
    route: Route,
    /// Checks the path of the connection.
    on_suspicion: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// Streams whose first byte is awaited. A queue, not protocol state: the lock is held while
    /// waiting for the next stream, so that each stream goes to one of several callers.
    arriving: Mutex<JoinSet<Option<Arrived>>>,
    /// Counts the connection among those with [large windows](super::distance).
    _large_windows: Option<OwnedSemaphorePermit>,
}

/// The way that a connection's datagrams take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Direct,
    /// Through a tunnel that another server [relays](super::relay).
    Relayed,
}

/// A reference that does not keep a connection open.
pub(super) struct WeakConnection(Weak<Inner>);

impl WeakConnection {
    pub(super) fn upgrade(&self) -> Option<Connection> {
        self.0.upgrade().map(|inner| Connection { inner })
    }
}

/// A stream that the peer has opened, with its first byte.
type Arrived = (u8, SendStream, RecvStream);

impl Connection {
    pub(super) fn new(
        quic: quinn::Connection,
        route: Route,
        credential: Credential,
        hello: Option<Hello>,
        peer_process: Option<ProcessNumber>,
        large_windows: Option<OwnedSemaphorePermit>,
    ) -> Connection {
        let ahead = |hello: &Hello| hello.clock.0.saturating_sub(Nanos::now().0) / 1_000_000;
        Connection {
            inner: Arc::new(Inner {
                revision: negotiated_revision(&quic),
                quic,
                route,
                on_suspicion: OnceLock::new(),
                credential,
                clock_ahead_ms: hello.as_ref().map(ahead),
                limits: hello.as_ref().map(|hello| hello.limits),
                origin: hello.as_ref().and_then(|hello| hello.origin.clone()),
                build: hello.map_or_else(Build::first_release, |hello| hello.build),
                peer_process,
                arriving: Mutex::default(),
                _large_windows: large_windows,
            }),
        }
    }

    /// The name in the peer's certificate.
    pub fn peer(&self) -> &PeerName {
        &self.inner.credential.name
    }

    /// The hash of the peer's certificate, which capabilities are bound to.
    pub fn peer_hash(&self) -> [u8; 32] {
        self.inner.credential.hash
    }

    /// The contents of the certificate that the peer presented in the handshake.
    pub fn peer_credential(&self) -> &Credential {
        &self.inner.credential
    }

    /// The peer's version. On a [`Revision::V1`] connection it counts as the first release.
    pub fn peer_build(&self) -> &Build {
        &self.inner.build
    }

    /// How many milliseconds the peer's clock was ahead of ours during the handshake, too low by the one-way delay.
    /// `None` on a [`Revision::V1`] connection.
    pub fn peer_clock_ahead_ms(&self) -> Option<i64> {
        self.inner.clock_ahead_ms
    }

    /// The limits under which the peer runs. `None` on a [`Revision::V1`] connection.
    pub fn peer_limits(&self) -> Option<ProcessLimits> {
        self.inner.limits
    }

    /// The process number that the dialled peer announced. `None` on an incoming connection.
    pub fn peer_process(&self) -> Option<ProcessNumber> {
        self.inner.peer_process
    }

    /// The process that has dialled. `None` on an outgoing connection, and before release 0.4.0.
    #[doc(hidden)]
    pub fn peer_origin(&self) -> Option<&Origin> {
        self.inner.origin.as_ref()
    }

    /// Whether this end has closed the connection, which the peer may not know yet.
    #[doc(hidden)]
    pub fn is_closed_locally(&self) -> bool {
        self.inner.quic.close_reason() == Some(ConnectionError::LocallyClosed)
    }

    /// The protocol revision that the two ends negotiated.
    pub fn revision(&self) -> Revision {
        self.inner.revision
    }

    /// Whether the connection runs through another server.
    #[doc(hidden)]
    pub fn is_relayed(&self) -> bool {
        self.inner.route == Route::Relayed
    }

    /// The peer's address, unless the connection is relayed: a probe of that address would then prove nothing.
    #[doc(hidden)]
    pub fn direct_address(&self) -> Option<SocketAddr> {
        (!self.is_relayed()).then(|| self.remote_address())
    }

    /// Whether the connection can be a leg of a tunnel. Tunnels do not nest.
    pub(super) fn carries_tunnels(&self) -> bool {
        self.revision() >= Revision::V6 && !self.is_relayed()
    }

    /// Sets the function that [`Connection::suspect`] calls.
    pub(super) fn on_suspicion(&self, check: impl Fn() + Send + Sync + 'static) {
        self.inner.on_suspicion.get_or_init(|| Box::new(check));
    }

    /// Reports that a reply is late, which may mean that the link is broken.
    #[doc(hidden)]
    pub fn suspect(&self) {
        if let Some(check) = self.inner.on_suspicion.get() {
            check();
        }
    }

    /// Sends an empty stream, and waits until the peer acknowledges it or the connection ends. The peer must speak
    /// revision 6. A count of acknowledgements would not do: a peer that receives nothing repeats its last one.
    pub(super) async fn ping(&self) {
        if let Ok((mut send, _recv)) = self.open_leg(Leg::ToRelay).await
            && send.finish().is_ok()
        {
            drop(send.stopped().await);
        }
    }

    /// The peer's address. If the connection is relayed, it is the one that the relay sees.
    pub fn remote_address(&self) -> SocketAddr {
        canonical(self.inner.quic.remote_address())
    }

    /// Lets every stream of the peer fill its own window, however many others are stalled. The caller must bound the
    /// streams that it keeps open.
    pub fn make_streams_independent(&self) {
        let window = VarInt::from_u32(super::profile::ALL_STREAMS_WINDOW);
        self.inner.quic.set_receive_window(window);
    }

    /// Opens a stream of the given type.
    ///
    /// Cancel-safe. The peer sees the stream at once.
    ///
    /// # Errors
    /// `Disconnected`; `Overloaded`: for ten seconds the peer had as many streams open as it allows.
    pub async fn open(&self, kind: StreamType) -> Result<(SendStream, RecvStream)> {
        self.open_boxed(kind as u8, kind.priority()).await
    }

    /// Like [`Connection::open`], for a tunnel.
    pub(super) async fn open_leg(&self, leg: Leg) -> Result<(SendStream, RecvStream)> {
        self.open_boxed(leg as u8, 0).await
    }

    #[inline(never)]
    fn open_boxed(
        &self,
        first_byte: u8,
        priority: i32,
    ) -> SyncFuture<'_, Result<(SendStream, RecvStream)>> {
        Box::pin(async move {
            let opened = tokio::time::timeout(OPEN_TIMEOUT, self.inner.quic.open_bi()).await;
            let (mut send, recv) = opened
                .map_err(|_| {
                    Error::new(
                        Code::Overloaded,
                        format!(
                            "cannot open a stream to {}: too many streams are open",
                            self.peer()
                        ),
                    )
                })?
                .map_err(|error| self.lost(error))?;
            let lost = |error: &dyn fmt::Display| {
                Error::new(
                    Code::Disconnected,
                    format!(
                        "a new stream to {} was closed immediately ({error})",
                        self.peer()
                    ),
                )
            };
            send.set_priority(priority).map_err(|error| lost(&error))?;
            send.write_all(&[first_byte])
                .await
                .map_err(|error| lost(&error))?;
            Ok((send, recv))
        })
    }

    /// Accepts the next stream that the peer opened. Streams of unknown type are refused and skipped. A stream whose
    /// first byte is late does not block the others.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// `Disconnected`: the connection has ended.
    pub async fn accept(&self) -> Result<(StreamType, SendStream, RecvStream)> {
        self.accept_with(None).await
    }

    /// Like [`Connection::accept`], but passes the streams of tunnels to `relay`.
    #[doc(hidden)]
    pub async fn accept_with(
        &self,
        relay: Option<&Arc<Relay>>,
    ) -> Result<(StreamType, SendStream, RecvStream)> {
        loop {
            let (byte, mut send, mut recv) = self.next_stream().await?;
            if let Some(kind) = StreamType::from_byte(byte) {
                // Fails only for a stream that has ended: its reader and writer will see that.
                let _ended = send.set_priority(kind.priority());
                return Ok((kind, send, recv));
            }
            match (
                Leg::from_byte(byte),
                relay.filter(|_| self.carries_tunnels()),
            ) {
                (Some(leg), Some(relay)) => Arc::clone(relay).serve(self.clone(), leg, send, recv),
                (Some(_), None) => refuse(&mut send, &mut recv, EndCode::NotAllowed),
                (None, _) => {
                    let peer = self.peer();
                    tracing::warn!("refused a stream from {peer}: unknown stream type {byte}");
                    refuse(&mut send, &mut recv, EndCode::UnknownStream);
                }
            }
        }
    }

    async fn next_stream(&self) -> Result<Arrived> {
        let mut arriving = self.inner.arriving.lock().await;
        loop {
            tokio::select! {
                biased;
                Some(arrived) = arriving.join_next() => {
                    // Skip refused streams and aborted tasks.
                    if let Ok(Some(arrived)) = arrived {
                        return Ok(arrived);
                    }
                }
                // Bounded by the number of streams that the peer may have open.
                opened = self.inner.quic.accept_bi() => {
                    let opened = opened.inspect_err(|error| self.log_refusal(error));
                    let (send, recv) = opened.map_err(|error| self.lost(error))?;
                    arriving.spawn(first_byte(self.peer().clone(), send, recv));
                }
            }
        }
    }

    /// Waits until the connection is closed, and returns the reason.
    pub async fn closed(&self) -> Error {
        let error = self.inner.quic.closed().await;
        self.lost(error)
    }

    /// Whether the connection is closed.
    pub fn is_closed(&self) -> bool {
        self.inner.quic.close_reason().is_some()
    }

    /// Closes the connection immediately, discarding undelivered data. `reason` is for the peer's logs.
    pub fn close(&self, reason: &str) {
        self.inner
            .quic
            .close(EndCode::Done.into(), reason.as_bytes());
    }

    /// Closes the connection because the peer is not admitted. `reason` is shown to the peer's user.
    pub(super) fn refuse(&self, reason: &str) {
        let code = EndCode::NotAllowed.into();
        self.inner.quic.close(code, reason.as_bytes());
    }

    pub(super) fn downgrade(&self) -> WeakConnection {
        WeakConnection(Arc::downgrade(&self.inner))
    }

    /// QUIC statistics, such as the round-trip time, packet loss and datagram size.
    pub fn stats(&self) -> quinn::ConnectionStats {
        self.inner.quic.stats()
    }

    /// QUIC's smoothed round-trip time (RFC 9002 §5.3).
    pub(super) fn round_trip(&self) -> Duration {
        self.inner.quic.rtt()
    }

    /// Sets how many bytes may be written and not yet acknowledged.
    pub(super) fn set_send_window(&self, len: u32) {
        self.inner.quic.set_send_window(len.into());
    }

    /// Tells the operator if the peer has closed the connection because it does not admit this server. A leader dials
    /// a refused metaserver several times a second, so the warnings are rate-limited.
    fn log_refusal(&self, error: &ConnectionError) {
        static LOGGED_AT: std::sync::Mutex<Option<std::time::Instant>> =
            std::sync::Mutex::new(None);
        if let ConnectionError::ApplicationClosed(close) = error
            && close.error_code == EndCode::NotAllowed.into()
            && let Ok(mut logged_at) = LOGGED_AT.lock()
            && logged_at.is_none_or(|at| at.elapsed() >= REFUSAL_LOG_INTERVAL)
        {
            *logged_at = Some(std::time::Instant::now());
            tracing::warn!(
                "refused by {}: {}",
                self.peer(),
                printable_reason(&close.reason)
            );
        }
    }

    fn lost(&self, error: ConnectionError) -> Error {
        Error::new(
            Code::Disconnected,
            format!(
                "the connection to {} at {} has ended: {}",
                self.peer(),
                self.remote_address(),
                why(&error)
            ),
        )
        .with_source(error)
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Connection({} at {})",
            self.peer(),
            self.remote_address()
        )
    }
}

pub(super) fn negotiated_revision(quic: &quinn::Connection) -> Revision {
    let handshake = quic.handshake_data();
    let handshake = handshake.and_then(|data| data.downcast::<HandshakeData>().ok());
    let protocol = handshake.and_then(|handshake| handshake.protocol);
    let revision = protocol.as_deref().and_then(Revision::from_alpn);
    revision.unwrap_or(Revision::V1)
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Describes a failed stream operation. quinn's own text for a lost connection omits the cause.
pub(super) fn stream_failure(error: &dyn std::error::Error) -> String {
    match error.source().and_then(|cause| cause.downcast_ref()) {
        Some(cause) => format!("{error}: {}", why(cause)),
        None => error.to_string(),
    }
}

/// Why a connection ended, with the peer's reason if it gave one.
pub(super) fn why(error: &ConnectionError) -> String {
    match error {
        ConnectionError::ApplicationClosed(close) => {
            format!("the peer closed it: {}", printable_reason(&close.reason))
        }
        ConnectionError::ConnectionClosed(close) if !close.reason.is_empty() => {
            format!(
                "the peer refused the connection: {}",
                printable_reason(&close.reason)
            )
        }
        ConnectionError::LocallyClosed => "closed locally".to_owned(),
        ConnectionError::TimedOut => "the peer timed out".to_owned(),
        ConnectionError::Reset => "the peer restarted".to_owned(),
        other => other.to_string(),
    }
}

/// Sanitizes a peer's untrusted close reason for a terminal: limits its length and escapes control characters.
fn printable_reason(reason: &[u8]) -> String {
    let text = String::from_utf8_lossy(reason);
    let text: String = tls::refusal_text(&text).chars().take(512).collect();
    text.escape_debug().to_string().replace("\\'", "'")
}

async fn first_byte(peer: PeerName, mut send: SendStream, mut recv: RecvStream) -> Option<Arrived> {
    let chunk = tokio::time::timeout(FIRST_BYTE_TIMEOUT, recv.read_chunk(1, true)).await;
    let byte = match chunk {
        Ok(Ok(Some(chunk))) => chunk.bytes.first().copied(),
        // The read timed out, or the stream is empty.
        Err(_) | Ok(Ok(None)) => None,
        Ok(Err(error)) => {
            tracing::debug!(%peer, %error, "a stream ended before its first byte");
            refuse(&mut send, &mut recv, EndCode::UnknownStream);
            return None;
        }
    };
    let Some(byte) = byte else {
        tracing::warn!("refused a stream from {peer}: no stream type received");
        refuse(&mut send, &mut recv, EndCode::UnknownStream);
        return None;
    };
    Some((byte, send, recv))
}

/// Aborts both directions of a stream with `code`. A direction that is already closed is ignored.
pub(super) fn refuse(send: &mut SendStream, recv: &mut RecvStream, code: EndCode) {
    let _ended = send.reset(code.into());
    let _ended = recv.stop(code.into());
}

#[cfg(test)]
impl Connection {
    /// Opens a stream and sends no first byte.
    pub(super) async fn open_silent(&self) -> (SendStream, RecvStream) {
        self.inner
            .quic
            .open_bi()
            .await
            .expect("the connection is open")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_on_the_wire_never_change_their_meaning() {
        let kinds = StreamType::ALL.map(|kind| (kind as u8, format!("{kind:?}")));
        let pinned = [
            (1, "MetaRequests"),
            (2, "DataRequests"),
            (3, "WriteChunk"),
            (4, "ReadChunk"),
            (5, "Raft"),
            (6, "Push"),
            (7, "RaftSnapshot"),
            (8, "ShardPush"),
            (9, "WriteFragment"),
        ];
        assert_eq!(kinds, pinned.map(|(byte, name)| (byte, name.to_owned())));
        for (code, pinned) in [
            (EndCode::Done, 0),
            (EndCode::UnknownStream, 1),
            (EndCode::Malformed, 2),
            (EndCode::NotAllowed, 3),
            (EndCode::Overloaded, 4),
        ] {
            assert_eq!(VarInt::from(code), VarInt::from_u32(pinned));
        }
    }
}
