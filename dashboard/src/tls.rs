//! The certificate that browsers see: the operator's, or one from the cluster's CA. It is replaced without a restart.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quarry_common::identity::Authority;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result, input_file};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio_rustls::TlsAcceptor;

/// How long a certificate from the cluster's CA is valid. It is replaced after two thirds of that.
const VALID: Duration = quarry_common::identity::SERVER_VALID;

/// The interval at which the operator's files are read again.
const CHECK_EVERY: Duration = Duration::from_secs(60);

/// Where the certificate comes from.
#[derive(Clone, Debug)]
pub enum CertificateSource {
    /// The cluster's CA issues one for this DNS name or IP address.
    Cluster(String),
    /// The operator's files.
    Files(CertificateFiles),
}

/// A certificate chain and its private key, in PEM files. They may be the same file.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// The chain, starting with the server's certificate.
    pub chain: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

impl CertificateFiles {
    /// Checks that the files are usable.
    ///
    /// # Errors
    /// `Configuration`, naming the file and the cause.
    pub fn check(&self) -> Result<()> {
        self.load().map(drop)
    }

    fn load(&self) -> Result<CertifiedKey> {
        let read = |path: &Path| match input_file::read(path) {
            Ok(file) => Ok(file.text),
            Err(error) => {
                let text = format!("cannot read {} for the dashboard: {error}", path.display());
                Err(Error::new(Code::Configuration, text))
            }
        };
        parse(&read(&self.chain)?, &read(&self.key)?).map_err(|why| {
            let (chain, key) = (self.chain.display(), self.key.display());
            let text = format!("cannot use dashboard_cert {chain} with dashboard_key {key}: {why}");
            Error::new(Code::Configuration, text)
        })
    }
}

fn parse(chain: &str, key: &str) -> Result<CertifiedKey, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain = chain.ok_or("expected a certificate in PEM format ('BEGIN CERTIFICATE')")?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|_| "expected a private key in PEM format, without a password")?;
    CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider()).map_err(
        |error| match error {
            rustls::Error::InconsistentKeys(_) => {
                "the key does not belong to the first certificate".to_owned()
            }
            error => error.to_string(),
        },
    )
}

/// The certificate in use.
pub struct Certificates {
    source: CertificateSource,
    authority: Arc<Authority>,
    /// With the time at which it was issued or read.
    current: Mutex<(Arc<CertifiedKey>, SystemTime)>,
}

impl Certificates {
    pub fn new(source: CertificateSource, authority: Arc<Authority>) -> Result<Certificates> {
        let now = SystemTime::now();
        let current = Mutex::new((obtain(&source, &authority, now)?, now));
        Ok(Certificates {
            source,
            authority,
            current,
        })
    }

    pub fn is_issued_by_cluster(&self) -> bool {
        matches!(self.source, CertificateSource::Cluster(_))
    }

    /// The SHA-256 hash of the certificate in hexadecimal.
    pub fn fingerprint(&self) -> String {
        let key = Arc::clone(&lock(&self.current).0);
        let suite = aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13();
        let (Some(suite), Some(certificate)) = (suite, key.cert.first()) else {
            return String::new();
        };
        let hash = suite.common.hash_provider.hash(certificate);
        let pairs: Vec<String> = hash
            .as_ref()
            .iter()
            .map(|byte| format!("{byte:02X}"))
            .collect();
        pairs.join(":")
    }

    /// Replaces the certificate if that is due. After a failure the old one stays in use.
    fn refresh(&self, now: SystemTime) -> Result<()> {
        let age = now.duration_since(lock(&self.current).1);
        if self.is_issued_by_cluster() && age.is_ok_and(|age| age < VALID / 3 * 2) {
            return Ok(());
        }
        let key = obtain(&self.source, &self.authority, now)?;
        *lock(&self.current) = (key, now);
        Ok(())
    }

    /// Refreshes the certificate until it is dropped.
    pub async fn keep_current(&self) {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            if let Err(error) = self.refresh(SystemTime::now()) {
                tracing::warn!("the dashboard keeps its previous certificate: {error}");
            }
        }
    }
}

fn obtain(
    source: &CertificateSource,
    authority: &Authority,
    now: SystemTime,
) -> Result<Arc<CertifiedKey>> {
    let key = match source {
        CertificateSource::Files(files) => files.load()?,
        CertificateSource::Cluster(host) => {
            let pem = authority.issue_for_web(host, VALID, now)?;
            parse(&pem, &pem).map_err(Error::bug)?
        }
    };
    Ok(Arc::new(key))
}

impl std::fmt::Debug for Certificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(&self.source, f)
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&lock(&self.current).0))
    }
}

/// Accepts TLS 1.2 and 1.3 with the current certificate.
pub fn acceptor(certificates: &Arc<Certificates>) -> Result<TlsAcceptor> {
    let resolver: Arc<Certificates> = Arc::clone(certificates);
    let mut config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| Error::bug(format!("cannot set up TLS for the dashboard: {error}")))?
        .with_no_client_auth()
        .with_cert_resolver(resolver);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// 256 random bits, as text that fits a URL and a cookie.
pub fn random_token() -> Result<String> {
    let mut bytes = [0; 32];
    let filled = aws_lc_rs::default_provider().secure_random.fill(&mut bytes);
    filled.map_err(|_| Error::new(Code::Io, "the system's random number generator failed"))?;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::ClusterId;

    fn authority() -> Arc<Authority> {
        Arc::new(Authority::create(ClusterId([1; 16]), SystemTime::now()).unwrap())
    }

    #[test]
    fn a_certificate_from_the_cluster_is_replaced_before_it_expires() {
        let source = CertificateSource::Cluster("meta-1".into());
        let certificates = Certificates::new(source, authority()).unwrap();
        let (first, now) = (certificates.fingerprint(), SystemTime::now());
        assert_eq!(first.len(), 32 * 3 - 1);
        certificates.refresh(now + VALID / 2).unwrap();
        assert_eq!(certificates.fingerprint(), first);
        certificates.refresh(now + VALID / 4 * 3).unwrap();
        assert_ne!(certificates.fingerprint(), first);
    }

    #[test]
    fn unusable_certificates_and_keys_are_told_apart() {
        let authority = authority();
        let issue = || authority.issue_for_web("meta-1", VALID, SystemTime::now());
        let (one, other) = (issue().unwrap(), issue().unwrap());
        assert!(parse(&one, &one).is_ok());
        for (chain, key, cause) in [
            ("junk", one.as_str(), "expected a certificate"),
            (one.as_str(), "junk", "expected a private key"),
            (one.as_str(), other.as_str(), "does not belong"),
        ] {
            let why = parse(chain, key).unwrap_err();
            assert!(why.contains(cause), "{why}");
        }
    }
}
