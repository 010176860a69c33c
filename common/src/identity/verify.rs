//! Certificate verification. A certificate must be signed by the cluster's CA, be valid now, and carry
//! exactly one URI name, which belongs to this cluster. [`super::tls`] calls these pure checks during the
//! handshake.

use super::name::PeerName;
use crate::ids::ClusterId;
use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use std::time::Duration;
use webpki::{EndEntityCert, KeyUsage};

/// Why a certificate was refused; its text is for both ends of the handshake.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Not DER, not X.509, or truncated.
    #[error("the certificate cannot be parsed: it is damaged or not a certificate")]
    Unreadable,
    /// Not signed by the cluster's CA.
    #[error(
        "the certificate was not signed by the authority of cluster {0}: check the address and which identity is in use, or get a new one if the CA was replaced"
    )]
    NotSigned(ClusterId),
    /// Issued for another cluster.
    #[error(
        "the certificate belongs to cluster {found}, but this is cluster {expected}: check the address and which identity is in use"
    )]
    ForeignCluster {
        /// This cluster.
        expected: ClusterId,
        /// The cluster that the certificate names.
        found: ClusterId,
    },
    /// Expired.
    #[error(
        "the certificate expired {} ago: replace it with 'quarry cert issue' (for a user also 'quarry user renew'), or check both clocks",
        text_of(*.0)
    )]
    Expired(Duration),
    /// Not valid yet.
    #[error("the certificate becomes valid only in {}: check both clocks", text_of(*.0))]
    NotYetValid(Duration),
    /// No name, several names, or one that is not a peer name.
    #[error("the certificate must carry exactly one name quarry://CLUSTER/ROLE/ID: {0}")]
    NoName(String),
    /// The certificate belongs to another peer of this cluster.
    #[error("expected {expected}, but the certificate belongs to {found}{}: check the server id and the address", role_hint(.expected, .found))]
    OtherPeer {
        /// The peer that was dialled.
        expected: PeerName,
        /// The peer that answered.
        found: PeerName,
    },
    /// Signed by this cluster's CA, but not valid for this use.
    #[error("the certificate is not a Quarry server or user certificate")]
    Unusable,
}

fn role_hint(expected: &PeerName, found: &PeerName) -> String {
    if expected.role == found.role {
        String::new()
    } else {
        format!(" (wrong role: {} instead of {})", found.role, expected.role)
    }
}

/// Formats a duration in its largest unit.
pub(super) fn text_of(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let (count, unit) = match seconds {
        0..60 => (seconds, "second"),
        60..3_600 => (seconds / 60, "minute"),
        3_600..86_400 => (seconds / 3_600, "hour"),
        _ => (seconds / 86_400, "day"),
    };
    format!("{count} {unit}{}", if count == 1 { "" } else { "s" })
}

/// The name in a certificate **whose signature was not checked**.
///
/// # Errors
/// `Unreadable`, `NoName`.
pub fn name_in(certificate: &CertificateDer<'_>) -> Result<PeerName, Refusal> {
    let certificate = EndEntityCert::try_from(certificate).map_err(|_| Refusal::Unreadable)?;
    let mut names = certificate.valid_uri_names();
    match (names.next(), names.next()) {
        (Some(name), None) => name
            .parse()
            .map_err(|error: crate::Error| Refusal::NoName(error.text)),
        (None, _) => Err(Refusal::NoName("it has none".to_owned())),
        (Some(_), Some(_)) => Err(Refusal::NoName("it has several".to_owned())),
    }
}

/// Checks a peer's certificate and returns the name in it.
///
/// `usage` is [`KeyUsage::server_auth`] for the accepting peer and [`KeyUsage::client_auth`] for the dialling one.
/// Chains are one certificate long: the authority signs every peer itself.
///
/// # Errors
/// Every [`Refusal`] but `OtherPeer`, which is the dialler's to decide.
pub fn verify(
    anchor: &TrustAnchor<'_>,
    cluster: ClusterId,
    certificate: &CertificateDer<'_>,
    usage: KeyUsage,
    now: UnixTime,
) -> Result<PeerName, Refusal> {
    let parsed = EndEntityCert::try_from(certificate).map_err(|_| Refusal::Unreadable)?;
    parsed
        .verify_for_usage(
            &[webpki::aws_lc_rs::ECDSA_P256_SHA256],
            std::slice::from_ref(anchor),
            &[],
            now,
            usage,
            None,
            None,
        )
        .map_err(|error| refusal_of(error, cluster, certificate))?;
    let name = name_in(certificate)?;
    if name.cluster != cluster {
        return Err(Refusal::ForeignCluster {
            expected: cluster,
            found: name.cluster,
        });
    }
    Ok(name)
}

fn refusal_of(
    error: webpki::Error,
    cluster: ClusterId,
    certificate: &CertificateDer<'_>,
) -> Refusal {
    let between = |late: UnixTime, early: UnixTime| {
        Duration::from_secs(late.as_secs().saturating_sub(early.as_secs()))
    };
    let foreign_or = |otherwise: Refusal| match name_in(certificate) {
        Ok(name) if name.cluster != cluster => Refusal::ForeignCluster {
            expected: cluster,
            found: name.cluster,
        },
        _ => otherwise,
    };
    match error {
        webpki::Error::CertExpired { time, not_after } => {
            // Report a foreign cluster rather than the expiry, because renewing would not help.
            foreign_or(Refusal::Expired(between(time, not_after)))
        }
        webpki::Error::CertNotValidYet { time, not_before } => {
            Refusal::NotYetValid(between(not_before, time))
        }
        webpki::Error::UnknownIssuer
        | webpki::Error::InvalidSignatureForPublicKey
        | webpki::Error::CaUsedAsEndEntity => foreign_or(Refusal::NotSigned(cluster)),
        _ => Refusal::Unusable,
    }
}
