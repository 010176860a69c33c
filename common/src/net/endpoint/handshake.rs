//! The parts of a handshake that both sides share, and the errors of a failed one.
//!
//! In TLS 1.3 the client finishes its handshake before the server has verified the client's certificate. So
//! the server, after checking name and revocation, opens a unidirectional stream and sends its protocol
//! version. The client waits for that byte, and [`Endpoint::connect`](super::Endpoint::connect) returns a rejection as an error with
//! its reason. The server's process number follows the version, to tell apart processes that share a copied
//! certificate. From revision 2 on, the client sends a hello on a unidirectional stream of its own, and the
//! server's follows the process number.

use crate::error::{Code, Error, Result};
use crate::identity::{Credential, Refusal};
use crate::net::connection::{EndCode, why};
use crate::version::Build;
use rustls_pki_types::CertificateDer;
use std::fmt;

/// The first byte of the acceptor's welcome: the version of everything after the handshake.
pub(super) const WELCOME: u8 = 1;

/// The TLS alert for peers that have no ALPN id in common (RFC 7301).
const NO_APPLICATION_PROTOCOL: u8 = 120;

/// Sends one message on a unidirectional stream.
pub(super) async fn send_greeting(quic: &quinn::Connection, bytes: &[u8]) -> Result<()> {
    let lost = |error: &dyn fmt::Display| {
        let text = format!("the peer disconnected during the handshake ({error})");
        Error::new(Code::Disconnected, text)
    };
    let mut stream = quic.open_uni().await.map_err(refused_by_peer)?;
    stream
        .write_all(bytes)
        .await
        .map_err(|error| lost(&error))?;
    stream.finish().map_err(|error| lost(&error))
}

/// The certificate of an authenticated peer.
pub(super) fn peer_of(quic: &quinn::Connection) -> Result<Credential> {
    let certificates = quic
        .peer_identity()
        .and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok())
        .unwrap_or_default();
    let certificate = certificates
        .first()
        .ok_or_else(|| Error::bug("a peer without a certificate passed the handshake"))?;
    Credential::parse(certificate)
        .map_err(|refusal| Error::new(Code::Configuration, refusal.to_string()))
}

/// The error for a server whose certificate this side refused.
pub(super) fn refused_by_us(refusal: &Refusal) -> Error {
    let code = match refusal {
        // The address may have been given to another server: the caller refreshes its map.
        Refusal::OtherPeer { .. } => Code::OtherServer,
        Refusal::Unreadable
        | Refusal::NotSigned(_)
        | Refusal::ForeignCluster { .. }
        | Refusal::Expired(_)
        | Refusal::NotYetValid(_)
        | Refusal::NoName(_)
        | Refusal::Unusable => Code::Configuration,
    };
    Error::new(code, format!("cannot verify the server: {refusal}"))
}

/// The error for a connection that ended during its handshake.
pub(super) fn refused_by_peer(error: quinn::ConnectionError) -> Error {
    use quinn::ConnectionError::{ApplicationClosed, ConnectionClosed, TransportError};
    let tls_code = match &error {
        ConnectionClosed(close) => Some(close.error_code),
        TransportError(own) => Some(own.code),
        _ => None,
    };
    if tls_code == Some(quinn::TransportErrorCode::crypto(NO_APPLICATION_PROTOCOL)) {
        let text = format!(
            "the peer speaks no protocol revision of this program (quarry {}): it runs a much older or newer release, or is not quarry; upgrade the older side",
            Build::current().version
        );
        return Error::new(Code::Configuration, text);
    }
    let code = match &error {
        ApplicationClosed(close) if close.error_code == EndCode::NotAllowed.into() => {
            Code::WrongRole
        }
        ApplicationClosed(close) if close.error_code == EndCode::Overloaded.into() => {
            Code::Overloaded
        }
        ConnectionClosed(close)
            if close.error_code == quinn::TransportErrorCode::CONNECTION_REFUSED =>
        {
            Code::Overloaded
        }
        // TLS alerts are 0x100 and above (RFC 9001 §4.8).
        ConnectionClosed(close) if u64::from(close.error_code) >= 0x100 => Code::Configuration,
        TransportError(own) if u64::from(own.code) >= 0x100 => Code::Configuration,
        _ => Code::Unreachable,
    };
    let refused = Error::new(code, why(&error));
    match &error {
        // The text has the peer's whole reason, which the source would repeat.
        ConnectionClosed(close) if !close.reason.is_empty() => refused,
        _ => refused.with_source(error),
    }
}
