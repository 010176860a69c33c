//! The cluster's certificate authority (CA). Its private key is stored on the metaservers.

use super::certificate::{CERTIFICATE_BEGIN, CERTIFICATE_END, Identity};
use super::credential::{BACKDATED, Credential, issued_name, renews_name};
use super::name::{PeerName, Role};
use crate::error::{Code, Error, Result};
use crate::ids::ClusterId;
use crate::input_file;
use crate::time::Nanos;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber,
    SignatureAlgorithm, date_time_ymd,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// How long a server's certificate is valid; servers renew at two thirds of it.
pub const SERVER_VALID: Duration = DAY.saturating_mul(90);

/// How long a user's certificate is valid.
pub const USER_VALID: Duration = DAY.saturating_mul(365);

/// How long a join certificate is valid.
pub const JOIN_VALID: Duration = Duration::from_secs(3600);

/// How long the authority's own certificate is valid.
const AUTHORITY_VALID: Duration = DAY.saturating_mul(365 * 30);

/// The certificate of a replacement authority has a DNS name of its creation time with this suffix.
const REPLACED: &str = ".replaced.quarry.invalid";

/// Signs the certificates of one cluster.
pub struct Authority {
    cluster: ClusterId,
    /// The authority's certificate, PEM.
    certificate_pem: String,
    key: KeyPair,
    replaced_at: Option<Nanos>,
}

impl Authority {
    /// A new authority with a new key.
    ///
    /// # Errors
    /// `Bug`: the key or the certificate could not be made.
    pub fn create(cluster: ClusterId, now: SystemTime) -> Result<Authority> {
        Authority::generate(cluster, now, None)
    }

    /// A new authority for the same cluster, which shares no secret with this one.
    ///
    /// # Errors
    /// As [`Authority::create`].
    #[doc(hidden)]
    pub fn replacement(&self, now: SystemTime) -> Result<Authority> {
        let earliest = self.replaced_at.map_or(1, |at| at.0.saturating_add(1));
        Authority::generate(
            self.cluster,
            now,
            Some(Nanos::from(now).max(Nanos(earliest))),
        )
    }

    /// When it was created, unless it is the cluster's first authority.
    #[doc(hidden)]
    pub fn replaced_at(&self) -> Option<Nanos> {
        self.replaced_at
    }

    /// Whether an identity comes from this authority.
    #[doc(hidden)]
    pub fn has_issued(&self, identity: &Identity) -> bool {
        CertificateDer::from_pem_slice(self.certificate_pem.as_bytes())
            .is_ok_and(|own| own == *identity.authority())
    }

    fn generate(
        cluster: ClusterId,
        now: SystemTime,
        replaced_at: Option<Nanos>,
    ) -> Result<Authority> {
        let key = generate_key()?;
        let mut params = authority_params(cluster)?;
        if let Some(Nanos(at)) = replaced_at {
            let name = format!("{at}{REPLACED}")
                .try_into()
                .map_err(cannot_create)?;
            params.subject_alt_names.push(SanType::DnsName(name));
        }
        set_validity(&mut params, backdated(now), now, AUTHORITY_VALID)?;
        let certificate = params.self_signed(&key).map_err(cannot_create)?;
        Ok(Authority {
            cluster,
            certificate_pem: certificate.pem(),
            key,
            replaced_at,
        })
    }

    /// The cluster whose certificates it signs.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Certificate and **private key**, for a file of mode 0600.
    pub fn to_pem(&self) -> String {
        format!("{}{}", self.certificate_pem, self.key.serialize_pem())
    }

    /// Derives a secret for one purpose from the CA's key, which only metaservers hold.
    pub fn secret(&self, purpose: &str) -> [u8; 32] {
        blake3::derive_key(purpose, &self.key.serialize_der())
    }

    /// Parses the output of [`Authority::to_pem`].
    ///
    /// # Errors
    /// `Configuration`: not a certificate authority's file.
    pub fn from_pem(pem: &str) -> Result<Authority> {
        let pem = pem.trim_start_matches('\u{feff}');
        let refuse = |what: String| {
            Error::new(
                Code::Configuration,
                format!("invalid certificate authority file: {what}"),
            )
        };
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes())
            .map_err(|_| refuse("it has no readable certificate".to_owned()))?;
        let begin = pem.find(CERTIFICATE_BEGIN);
        let end = pem.find(CERTIFICATE_END);
        let (Some(begin), Some(end)) = (begin, end) else {
            return Err(refuse("it has no certificate".to_owned()));
        };
        let certificate_pem = format!("{}\n", &pem[begin..end + CERTIFICATE_END.len()]);
        let cluster = cluster_in(&certificate).map_err(refuse)?;
        let key = rustls_pki_types::PrivateKeyDer::from_pem_slice(pem.as_bytes())
            .map_err(|_| refuse("it has no readable private key".to_owned()))?;
        let key = KeyPair::try_from(&key)
            .map_err(|error| refuse(format!("its private key cannot be read ({error})")))?;
        let authority = Authority {
            cluster,
            certificate_pem,
            key,
            replaced_at: replacement_time(&certificate),
        };
        // Peers would reject every certificate that is signed with another authority's key.
        authority
            .issue(
                &PeerName::new(cluster, Role::Join, "self-check")?,
                JOIN_VALID,
                SystemTime::now(),
            )
            .and_then(|identity| identity.check_signature())
            .map_err(|error| {
                refuse(format!(
                    "its key does not match its certificate ({})",
                    error.text
                ))
            })?;
        Ok(authority)
    }

    /// Reads the authority's file.
    ///
    /// # Errors
    /// `Configuration`: the file cannot be read, is readable by others, or is no authority's.
    pub fn load(path: &Path) -> Result<Authority> {
        let shown = path.display();
        let refuse = |text: String| Error::new(Code::Configuration, text);
        let file = input_file::read(path).map_err(|error| {
            refuse(format!(
                "cannot read the certificate authority file {shown} ({error}): 'quarry cluster init' creates it"
            ))
            .with_source(error)
        })?;
        // The holder of this key can impersonate every user and every server.
        if let Some(open) =
            file.key_permission_error(format_args!("the certificate authority file {shown}"), path)
        {
            return Err(refuse(open));
        }
        Authority::from_pem(&file.text).map_err(|error| error.context(shown))
    }

    /// A certificate with a new key for `name`, valid from shortly before `now`.
    ///
    /// # Errors
    /// `Configuration`: the name is of another cluster, or the validity is beyond the calendar.
    pub fn issue(&self, name: &PeerName, valid: Duration, now: SystemTime) -> Result<Identity> {
        self.issue_after(name, valid, now, None)
    }

    /// Like [`Authority::issue`], but the certificate counts as issued after `revoked_until` whatever the clock says,
    /// so that an earlier revocation does not cover it.
    ///
    /// # Errors
    /// As [`Authority::issue`].
    pub fn issue_after(
        &self,
        name: &PeerName,
        valid: Duration,
        now: SystemTime,
        revoked_until: Option<Nanos>,
    ) -> Result<Identity> {
        let earliest = revoked_until.map_or(0, |until| until.0.saturating_add(1));
        let issued = Nanos::from(now).max(Nanos(earliest));
        self.certify(name, issued_name(issued, valid), valid, now)
    }

    /// A certificate with which the holder of this authority acts for a user who has authenticated with a certificate
    /// that was `issued` then. Revoking that certificate revokes this one too. It cannot be renewed.
    ///
    /// # Errors
    /// As [`Authority::issue`].
    pub fn delegate(
        &self,
        name: &PeerName,
        issued: Nanos,
        valid: Duration,
        now: SystemTime,
    ) -> Result<Identity> {
        self.certify(name, issued_name(issued, Duration::ZERO), valid, now)
    }

    /// A certificate and its **private key** in PEM, for a web server at `host`, which is a DNS name or an IP address.
    /// It has no peer name, so no server or client of the cluster accepts it.
    ///
    /// # Errors
    /// `Configuration`: `host` is not ASCII, or the validity is beyond the calendar.
    pub fn issue_for_web(&self, host: &str, valid: Duration, now: SystemTime) -> Result<String> {
        let key = generate_key()?;
        let mut params = CertificateParams::new(vec![host.to_owned()]).map_err(|_| {
            let text = format!("invalid host '{}' for a certificate", host.escape_debug());
            Error::new(Code::Configuration, text)
        })?;
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::CommonName, "Quarry dashboard");
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, backdated(now), now, valid)?;
        let issuer = Issuer::new(authority_params(self.cluster)?, &self.key);
        let certificate = params.signed_by(&key, &issuer).map_err(cannot_create)?;
        Ok(format!("{}{}", certificate.pem(), key.serialize_pem()))
    }

    fn certify(
        &self,
        name: &PeerName,
        issued_name: String,
        valid: Duration,
        now: SystemTime,
    ) -> Result<Identity> {
        let key = generate_key()?;
        let mut params = peer_params(name, vec![issued_name])?;
        set_validity(&mut params, backdated(now), now, valid)?;
        Identity::from_pem(&format!(
            "{}{}{}",
            self.sign(name, &params, &key)?,
            key.serialize_pem(),
            self.certificate_pem
        ))
    }

    /// A certificate in PEM for the key of `old`, valid for the same lifetime from `now`. The caller must have
    /// authenticated `old`. Sessions, capabilities and revocations of `old` also apply to the new certificate.
    ///
    /// # Errors
    /// `Configuration`: `old` is of another cluster, or has an unsupported key.
    pub fn renew(&self, old: &Credential, now: SystemTime) -> Result<String> {
        let key = P256Key::from_info(&old.public_key).ok_or_else(|| {
            let text = format!("the certificate of {} has no P-256 key", old.name);
            Error::new(Code::Configuration, text)
        })?;
        let names = vec![issued_name(old.issued, old.lifetime), renews_name(old.hash)];
        let mut params = peer_params(&old.name, names)?;
        // The start stays: if this clock is ahead, a later one would lock the holder out.
        set_validity(&mut params, old.not_before, now, old.lifetime)?;
        self.sign(&old.name, &params, &key)
    }

    /// Like [`Authority::renew`], but returns `None` before two thirds of the lifetime have passed. The result therefore
    /// always expires later than `old`.
    ///
    /// # Errors
    /// As [`Authority::renew`].
    pub fn renew_if_due(&self, old: &Credential, now: SystemTime) -> Result<Option<String>> {
        let is_due = now >= old.renew_at();
        is_due.then(|| self.renew(old, now)).transpose()
    }

    fn sign(
        &self,
        name: &PeerName,
        params: &CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<String> {
        if name.cluster != self.cluster {
            return Err(Error::new(
                Code::Configuration,
                format!("{name} does not belong to cluster {}", self.cluster),
            ));
        }
        let issuer = Issuer::new(authority_params(self.cluster)?, &self.key);
        Ok(params.signed_by(key, &issuer).map_err(cannot_create)?.pem())
    }
}

/// An uncompressed P-256 point, the only kind of key that peers use.
struct P256Key<'a>(&'a [u8]);

impl<'a> P256Key<'a> {
    const LEN: usize = 65;

    /// Takes the point from the end of a DER `SubjectPublicKeyInfo`.
    fn from_info(info: &'a [u8]) -> Option<P256Key<'a>> {
        let key = P256Key(info.get(info.len().checked_sub(P256Key::LEN)?..)?);
        (key.subject_public_key_info() == info).then_some(key)
    }
}

impl PublicKeyData for P256Key<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// The fields of a peer's certificate, apart from its validity. [`Credential`] explains the DNS names.
fn peer_params(name: &PeerName, dns_names: Vec<String>) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    // By default the serial number is derived from the key, which renewals share.
    params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
    let uri = name.to_string().try_into().map_err(cannot_create)?;
    params.subject_alt_names = vec![SanType::URI(uri)];
    for dns_name in dns_names {
        let dns_name = dns_name.try_into().map_err(cannot_create)?;
        params.subject_alt_names.push(SanType::DnsName(dns_name));
    }
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    Ok(params)
}

/// The fields of the CA's certificate. All follow from the cluster id, so loading it needs no second X.509 parser.
fn authority_params(cluster: ClusterId) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, format!("quarry {cluster}"));
    let uri = format!("quarry://{cluster}")
        .try_into()
        .map_err(cannot_create)?;
    params.subject_alt_names = vec![SanType::URI(uri)];
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn cluster_in(certificate: &CertificateDer<'_>) -> Result<ClusterId, String> {
    let parsed = webpki::EndEntityCert::try_from(certificate)
        .map_err(|_| "its certificate is damaged or invalid".to_owned())?;
    let mut names = parsed.valid_uri_names();
    let name = names.next().unwrap_or_default();
    name.strip_prefix("quarry://")
        .and_then(|cluster| cluster.parse().ok())
        .ok_or_else(|| "its certificate names no cluster".to_owned())
}

fn replacement_time(certificate: &CertificateDer<'_>) -> Option<Nanos> {
    let parsed = webpki::EndEntityCert::try_from(certificate).ok()?;
    let time = parsed
        .valid_dns_names()
        .find_map(|name| name.strip_suffix(REPLACED))?;
    time.parse().ok().map(Nanos)
}

fn backdated(now: SystemTime) -> SystemTime {
    now.checked_sub(BACKDATED).unwrap_or(UNIX_EPOCH)
}

/// Makes the certificate valid from `from` until `valid` after `now`.
fn set_validity(
    params: &mut CertificateParams,
    from: SystemTime,
    now: SystemTime,
    valid: Duration,
) -> Result<()> {
    let beyond = || {
        Error::new(
            Code::Configuration,
            "the certificate's validity period is too long",
        )
    };
    let since_1970 = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let from = from.duration_since(UNIX_EPOCH).unwrap_or_default();
    let until = since_1970.checked_add(valid).ok_or_else(beyond)?;
    // 9999 is the last year that X.509 can write.
    if until.as_secs() > 253_402_300_799 {
        return Err(beyond());
    }
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + Duration::from_secs(from.as_secs());
    params.not_after = epoch + Duration::from_secs(until.as_secs());
    Ok(())
}

/// Generates a P-256 key. Peers accept no other kind, whatever the default of rcgen is.
fn generate_key() -> Result<KeyPair> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(cannot_create)
}

fn cannot_create(error: rcgen::Error) -> Error {
    Error::bug("cannot create a certificate").with_source(error)
}
