//! An identity: a certificate, its private key and the CA's certificate, in memory and as a PEM file.

use super::credential::{Credential, validity};
use super::name::{PeerName, Role};
use super::renewal::{FileFormat, IdentityFile};
use super::verify::{Refusal, text_of, verify};
use crate::durable;
use crate::error::{Code, Error, Result};
use crate::input_file;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, TrustAnchor, UnixTime};
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

pub(super) const CERTIFICATE_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
pub(super) const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";

/// A process's certificate and private key, and the CA that it trusts.
///
/// Its text form has three PEM sections: certificate, private key and the CA's certificate.
pub struct Identity {
    credential: Credential,
    key: Arc<CertifiedKey>,
    authority: CertificateDer<'static>,
    pem: String,
    file: Option<IdentityFile>,
}

impl Identity {
    /// Parses the output of [`Identity::to_pem`].
    ///
    /// # Errors
    /// `Configuration`: a section is missing or cannot be read, or certificate and key do not
    /// belong together. Validity and signature are for the peers to judge.
    pub fn from_pem(pem: &str) -> Result<Identity> {
        let pem = pem.trim_start_matches('\u{feff}');
        let refuse = |what: String| Error::new(Code::Configuration, what);
        let certificates = CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|_| refuse("cannot parse the certificates: they are damaged".to_owned()))?;
        let [certificate, authority] = <[_; 2]>::try_from(certificates).map_err(|found| {
            refuse(format!(
                "expected two certificates (the identity's and the CA's), found {}",
                found.len()
            ))
        })?;
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
            .map_err(|_| refuse("no readable private key found".to_owned()))?;
        let credential = Credential::parse(&certificate)
            .map_err(|refusal| refuse(format!("invalid identity: {refusal}")))?;
        let key = rustls::crypto::aws_lc_rs::sign::any_ecdsa_type(&key).map_err(|_| {
            refuse("the private key is damaged or of an unsupported type".to_owned())
        })?;
        let key = CertifiedKey::new(vec![certificate], key);
        key.keys_match()
            .map_err(|_| refuse("the private key does not match the certificate".to_owned()))?;
        webpki::anchor_from_trusted_cert(&authority)
            .map_err(|_| refuse("the CA certificate is damaged or invalid".to_owned()))?;
        Ok(Identity {
            credential,
            key: Arc::new(key),
            authority,
            pem: pem.to_owned(),
            file: None,
        })
    }

    /// All three sections, **with the private key**.
    pub fn to_pem(&self) -> &str {
        &self.pem
    }

    /// Reads an identity file. A server that is started with the result keeps the file up to date.
    ///
    /// # Errors
    /// `Configuration`: the file is unreadable, is readable by others, or is not an identity.
    pub fn load(path: &Path) -> Result<Identity> {
        let shown = path.display();
        let io = |error: std::io::Error| {
            Error::new(
                Code::Configuration,
                format!(
                    "cannot read the identity {shown} ({error}): specify another file, or have one issued ('quarry cert issue')"
                ),
            )
            .with_source(error)
        };
        let file = input_file::read(path).map_err(io)?;
        if let Some(open) = file.key_permission_error(format_args!("the identity {shown}"), path) {
            return Err(Error::new(Code::Configuration, open));
        }
        let identity = Identity::from_pem(&file.text).map_err(|error| {
            error.context(format!(
                "cannot use the identity {shown} (remove it and have a new one issued with 'quarry cert issue')"
            ))
        })?;
        Ok(Identity {
            file: Some(IdentityFile::new(path, FileFormat::PEM)),
            ..identity
        })
    }

    /// The file that [`Identity::load`] read it from.
    pub fn file(&self) -> Option<&IdentityFile> {
        self.file.as_ref()
    }

    /// Writes an identity file of mode 0600, durably.
    ///
    /// # Errors
    /// `Io`: the file could not be written.
    pub fn save(&self, path: &Path) -> Result<()> {
        durable::replace_private(path, self.pem.as_bytes()).map_err(|error| {
            Error::new(
                Code::Io,
                format!("cannot write the identity {} ({error})", path.display()),
            )
            .with_source(error)
        })
    }

    /// The name in the certificate.
    pub fn name(&self) -> &PeerName {
        &self.credential.name
    }

    /// The contents of the certificate.
    pub fn credential(&self) -> &Credential {
        &self.credential
    }

    /// The hash that capabilities are bound to; see [`hash_of`](super::hash_of).
    pub fn hash(&self) -> [u8; 32] {
        self.credential.hash
    }

    /// This identity with a renewed certificate, in PEM, for the same key.
    ///
    /// # Errors
    /// `Configuration`: the certificate is for another key or name, or this identity's CA did not sign it.
    pub fn with_certificate(&self, certificate: &str) -> Result<Identity> {
        let (before, rest) = self.pem.split_once(CERTIFICATE_BEGIN).unwrap_or_default();
        let (_, after) = rest.split_once(CERTIFICATE_END).unwrap_or_default();
        let renewed = Identity::from_pem(&format!("{before}{}{after}", certificate.trim()))?;
        if renewed.name() != self.name() {
            let (new, own) = (renewed.name(), self.name());
            let text = format!("the renewed certificate names {new} instead of {own}");
            return Err(Error::new(Code::Configuration, text));
        }
        renewed.check_signature()?;
        Ok(renewed)
    }

    /// The private key in DER, from which a process derives secrets that outlast restarts and renewals.
    pub(crate) fn key_der(&self) -> Vec<u8> {
        let key = PrivateKeyDer::from_pem_slice(self.pem.as_bytes());
        key.expect("from_pem has parsed the key")
            .secret_der()
            .to_vec()
    }

    /// The certificate, DER.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.key.cert[0]
    }

    /// The authority's certificate, DER.
    pub fn authority(&self) -> &CertificateDer<'static> {
        &self.authority
    }

    /// Certificate and private key, as rustls takes them.
    pub(super) fn key(&self) -> Arc<CertifiedKey> {
        self.key.clone()
    }

    /// The authority, as webpki takes it.
    pub(super) fn anchor(&self) -> Result<TrustAnchor<'static>> {
        webpki::anchor_from_trusted_cert(&self.authority)
            .map(|anchor| anchor.to_owned())
            .map_err(|_| {
                let text = "the CA certificate is damaged or invalid";
                Error::new(Code::Configuration, text)
            })
    }

    /// When the certificate expires, to the second.
    ///
    /// # Errors
    /// Never fails.
    pub fn expires_at(&self) -> Result<SystemTime> {
        Ok(self.credential.not_after)
    }

    /// When the CA's certificate expires. Peers do not enforce this date.
    ///
    /// # Errors
    /// `Configuration`: the CA's certificate is damaged.
    pub fn authority_expires_at(&self) -> Result<SystemTime> {
        let parsed = webpki::EndEntityCert::try_from(&self.authority).ok();
        let (_, not_after) = parsed.as_ref().and_then(validity).ok_or_else(|| {
            let text = "the CA certificate is damaged or invalid";
            Error::new(Code::Configuration, text)
        })?;
        Ok(not_after)
    }

    /// Checks that peers would accept the certificate at `now`. One that is not valid yet passes, because
    /// peers go by their own clocks and this one may be behind.
    ///
    /// # Errors
    /// `Configuration`: it has expired, or the authority in this identity did not sign it.
    pub fn check_valid(&self, now: SystemTime) -> Result<()> {
        let since_1970 = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = UnixTime::since_unix_epoch(since_1970);
        let usage = webpki::KeyUsage::client_auth();
        let role = self.name().role;
        let id = self.name().id();
        let remedy = match role {
            Role::User => format!(
                "have a new one issued by an admin ('quarry user renew {id}') or from the CA's key \
                 ('quarry cert issue --user {id}')"
            ),
            Role::Metaserver | Role::Dataserver => {
                format!(
                    "have a new one issued from the CA's key ('quarry cert issue --{role} {id}')"
                )
            }
            Role::Join => "have a new one issued".to_owned(),
        };
        let why = match verify(
            &self.anchor()?,
            self.name().cluster,
            self.certificate(),
            usage,
            now,
        ) {
            Ok(_) | Err(Refusal::NotYetValid(_)) => return Ok(()),
            Err(Refusal::Expired(ago)) => format!(
                "expired {} ago: {remedy}, or correct this machine's clock",
                text_of(ago)
            ),
            Err(refusal) => format!("cannot be used ({refusal}): {remedy}"),
        };
        let text = format!("the certificate of {} {why}", self.name());
        Err(Error::new(Code::Configuration, text))
    }

    /// Checks that the authority in this identity signed it, whatever the time.
    pub(super) fn check_signature(&self) -> Result<()> {
        let until = self.expires_at()?;
        let until = until.duration_since(UNIX_EPOCH).unwrap_or_default();
        let cluster = self.name().cluster;
        let usage = webpki::KeyUsage::client_auth();
        let time = UnixTime::since_unix_epoch(until);
        verify(&self.anchor()?, cluster, self.certificate(), usage, time).map_err(|_| {
            let text = format!(
                "the certificate of {} was not signed by the CA certificate that accompanies it",
                self.name()
            );
            Error::new(Code::Configuration, text)
        })?;
        Ok(())
    }
}

impl fmt::Debug for Identity {
    /// Without the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.name())
    }
}
