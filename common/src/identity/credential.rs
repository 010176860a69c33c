//! The facts in a certificate: whose it is, when it is valid, and which earlier certificate it renews.
//!
//! Two of them have no X.509 field. They are written as DNS names under the reserved domain `quarry.invalid`, which
//! the first release ignores and which can be read without a second X.509 parser:
//!
//! ```text
//! ISSUED.LIFETIME.issued.quarry.invalid    nanoseconds since 1970, and seconds, in decimal
//! HALF.HALF.renews.quarry.invalid          the hash of the first certificate, in two labels of 32 hex digits
//! ```

use super::name::PeerName;
use super::verify::{Refusal, name_in};
use crate::error::{Code, Error};
use crate::time::Nanos;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, UnixTime};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use webpki::{EndEntityCert, KeyUsage};

const ISSUED: &str = ".issued.quarry.invalid";
const RENEWS: &str = ".renews.quarry.invalid";

/// A new certificate is valid from this long before it was issued, because clocks differ.
pub(super) const BACKDATED: Duration = Duration::from_secs(10 * 60);

/// The contents of a certificate. Parsing does not check its signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    /// The holder's name.
    pub name: PeerName,
    /// Binds sessions, capabilities and open-file tokens to the holder. Renewal does not change it.
    pub hash: [u8; 32],
    /// When the key was first certified; 1970 for certificates of the first release. Renewal does not change it.
    pub issued: Nanos,
    /// How long the certificate and each of its renewals is valid.
    pub lifetime: Duration,
    /// The start of the validity period.
    pub not_before: SystemTime,
    /// The end of the validity period.
    pub not_after: SystemTime,
    /// The certified key, as a DER `SubjectPublicKeyInfo`.
    pub(super) public_key: Vec<u8>,
}

impl Credential {
    /// Reads a certificate.
    ///
    /// # Errors
    /// `Unreadable`, `NoName`.
    pub fn parse(certificate: &CertificateDer<'_>) -> Result<Credential, Refusal> {
        let name = name_in(certificate)?;
        let parsed = EndEntityCert::try_from(certificate).map_err(|_| Refusal::Unreadable)?;
        let (not_before, not_after) = validity(&parsed).ok_or(Refusal::Unreadable)?;
        let period = not_after.duration_since(not_before).unwrap_or_default();
        let (issued, lifetime) =
            issued_in(&parsed).unwrap_or((Nanos(0), period.saturating_sub(BACKDATED)));
        Ok(Credential {
            name,
            hash: hash_of(certificate),
            issued,
            lifetime,
            not_before,
            not_after,
            public_key: parsed.subject_public_key_info().to_vec(),
        })
    }

    /// Reads the first certificate of a PEM text.
    ///
    /// # Errors
    /// `Configuration`: there is none, or it is not a peer's.
    pub fn from_pem(pem: &str) -> crate::Result<Credential> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| Refusal::Unreadable);
        der.and_then(|der| Credential::parse(&der))
            .map_err(|refusal| Error::new(Code::Configuration, refusal.to_string()))
    }

    /// Whether a metaserver has issued it to itself with [`Authority::delegate`](super::Authority::delegate). Such a
    /// certificate states a lifetime of zero, and is neither recorded nor renewed.
    pub fn is_delegated(&self) -> bool {
        self.lifetime.is_zero()
    }

    /// When two thirds of the lifetime have passed.
    pub fn renew_at(&self) -> SystemTime {
        let at = self.not_after.checked_sub(self.lifetime / 3);
        at.unwrap_or(UNIX_EPOCH)
    }
}

/// The hash that sessions, capabilities and open-file tokens are bound to: BLAKE3 of the certificate's DER, or of the
/// first certificate if this one is a renewal.
pub fn hash_of(certificate: &CertificateDer<'_>) -> [u8; 32] {
    let parsed = EndEntityCert::try_from(certificate).ok();
    let first = parsed.as_ref().and_then(renews_in);
    first.unwrap_or_else(|| *blake3::hash(certificate).as_bytes())
}

pub(super) fn issued_name(issued: Nanos, lifetime: Duration) -> String {
    format!("{}.{}{ISSUED}", issued.0.max(0), lifetime.as_secs())
}

pub(super) fn renews_name(hash: [u8; 32]) -> String {
    let hex = blake3::Hash::from_bytes(hash).to_hex();
    format!("{}.{}{RENEWS}", &hex[..32], &hex[32..])
}

fn labels<'a>(certificate: &EndEntityCert<'a>, suffix: &str) -> Option<(&'a str, &'a str)> {
    let mut names = certificate.valid_dns_names();
    names.find_map(|name| name.strip_suffix(suffix)?.split_once('.'))
}

fn issued_in(certificate: &EndEntityCert<'_>) -> Option<(Nanos, Duration)> {
    let (issued, lifetime) = labels(certificate, ISSUED)?;
    let lifetime = Duration::from_secs(lifetime.parse().ok()?);
    Some((Nanos(issued.parse().ok()?), lifetime))
}

fn renews_in(certificate: &EndEntityCert<'_>) -> Option<[u8; 32]> {
    let (first, second) = labels(certificate, RENEWS)?;
    let hash = blake3::Hash::from_hex(format!("{first}{second}")).ok()?;
    Some(*hash.as_bytes())
}

/// webpki exposes the validity period only in the errors for a time outside it, which it reports before it looks for
/// an issuer.
pub(super) fn validity(certificate: &EndEntityCert<'_>) -> Option<(SystemTime, SystemTime)> {
    let error_at = |seconds: u64| {
        let time = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let usage = KeyUsage::client_auth();
        let verified = certificate.verify_for_usage(&[], &[], &[], time, usage, None, None);
        verified.err()
    };
    let not_before = match error_at(0)? {
        webpki::Error::CertNotValidYet { not_before, .. } => not_before.as_secs(),
        _ => 0,
    };
    let webpki::Error::CertExpired { not_after, .. } = error_at(1 << 40)? else {
        return None;
    };
    let time = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
    Some((time(not_before), time(not_after.as_secs())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{Authority, Identity, USER_VALID};
    use crate::ids::ClusterId;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn issued() -> (Authority, Identity, SystemTime) {
        let now = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let authority = Authority::create(ClusterId([1; 16]), now).unwrap();
        let name = PeerName::user(authority.cluster(), "anna").unwrap();
        let identity = authority.issue(&name, 90 * DAY, now).unwrap();
        (authority, identity, now)
    }

    #[test]
    fn a_new_certificate_states_its_dates() {
        let (_, identity, now) = issued();
        let credential = identity.credential();
        assert_eq!(credential.issued, Nanos(1_800_000_000_000_000_000));
        assert_eq!(credential.not_before, now - BACKDATED);
        assert_eq!(credential.not_after, now + 90 * DAY);
        assert_eq!(credential.renew_at(), now + 60 * DAY);
        let authority_valid = 30 * 365 * DAY;
        assert_eq!(identity.authority_expires_at(), Ok(now + authority_valid));
        let plain = blake3::hash(identity.certificate());
        assert_eq!(&credential.hash, plain.as_bytes());
    }

    #[test]
    fn renewals_change_nothing_but_the_expiry() {
        let (authority, first, now) = issued();
        let mut identity = Identity::from_pem(first.to_pem()).unwrap();
        for days in [60, 120] {
            let at = now + days * DAY;
            let renewed = authority.renew(identity.credential(), at).unwrap();
            identity = identity.with_certificate(&renewed).unwrap();
            let expected = Credential {
                not_after: at + 90 * DAY,
                ..first.credential().clone()
            };
            assert_eq!(identity.credential(), &expected);
            assert_eq!(identity.credential().renew_at(), at + 60 * DAY);
            identity.check_valid(at + 89 * DAY).unwrap();
        }
    }

    #[test]
    fn a_delegated_certificate_is_revoked_with_the_one_that_it_stands_for() {
        let (authority, first, now) = issued();
        let (own, later) = (first.credential(), now + 30 * DAY);
        let identity = authority
            .delegate(&own.name, own.issued, DAY, later)
            .unwrap();
        identity.check_valid(later).unwrap();
        assert!(identity.check_valid(later + 2 * DAY).is_err());
        assert!(identity.credential().is_delegated() && !own.is_delegated());
        let mut revocations = crate::identity::Revocations::default();
        revocations.insert(own.name.role, "anna", Nanos(own.issued.0 - 1));
        revocations.check(identity.credential()).unwrap();
        revocations.insert(own.name.role, "anna", own.issued);
        assert!(revocations.check(identity.credential()).is_err());
    }

    #[test]
    fn a_web_certificate_is_no_peer() {
        let (authority, _, now) = issued();
        for host in ["meta-1.example", "192.0.2.1", "::1"] {
            let pem = authority.issue_for_web(host, DAY, now).unwrap();
            assert!(CertificateDer::from_pem_slice(pem.as_bytes()).is_ok());
            assert!(Credential::from_pem(&pem).is_err());
        }
    }

    #[test]
    fn a_certificate_for_another_key_is_not_taken() {
        let (authority, identity, now) = issued();
        let other = authority.issue(identity.name(), USER_VALID, now).unwrap();
        let renewed = authority.renew(other.credential(), now).unwrap();
        assert!(identity.with_certificate(&renewed).is_err());
    }
}
