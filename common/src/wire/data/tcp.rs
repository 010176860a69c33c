//! Large reads over TCP, on the port number that the dataserver uses for QUIC.
//!
//! The client obtains a [`TcpTicket`] over its QUIC connection, and opens one TCP connection with it:
//!
//! ```text
//! client → dataserver   16 bytes: the ticket's secret
//! both                  TLS 1.3 with the certificates of the QUIC connection, ALPN "quarry-read/1"
//! dataserver → client   1 byte in TLS: the welcome
//! then, one read at a time:
//! client → dataserver   ReadChunk, in TLS
//! dataserver → client   ReadReply and its frames, in TLS if the ticket says so, otherwise directly on the socket
//! ```
//!
//! Messages and frames are encoded as on a `ReadChunk` stream, and all frames but the last have 1 MiB. Requests are
//! always encrypted, because they carry capabilities. The dataserver closes the connection after anything unexpected,
//! and when the QUIC connection ends.

use super::ticket::Secret;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The ALPN protocol id of the TLS handshake.
pub const ALPN: &[u8] = b"quarry-read/1";

/// The byte with which the dataserver confirms that it has accepted the client's certificate.
pub const WELCOME: u8 = 1;

/// The longest encoded request. A real one has about a hundred bytes.
pub const REQUEST_LEN_MAX: usize = 1_024;

/// The TCP connections that a dataserver allows for one QUIC connection, including unredeemed tickets.
pub const CONNECTIONS_PER_CLIENT_MAX: usize = 64;

/// A dataserver closes a connection on which no complete request arrives for this long.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Authorizes one TCP connection, within [`TICKET_LIFE`](crate::limits::TICKET_LIFE).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TcpTicket {
    /// The first bytes of the connection. They are useless without the client's private key.
    pub secret: Secret,
    /// Whether replies and data are encrypted.
    pub encrypted: bool,
}
