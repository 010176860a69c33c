//! The certificate that browsers see: the operator's, or one from the cluster's CA. It is replaced without a restart.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quarry_common::identity::Authority;
use quarry_common::{Code, Error, Result};
use quarry_monitor::tls::{Certificate, parse, read_pem};
use rustls::crypto::aws_lc_rs;
use rustls::sign::CertifiedKey;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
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
        let read = |path| read_pem(path, "the dashboard");
        parse(&read(&self.chain)?, &read(&self.key)?).map_err(|why| {
            let chain = self.chain.display();
            let key = self.key.display();
            let text = format!("cannot use dashboard_cert {chain} with dashboard_key {key}: {why}");
            Error::new(Code::Configuration, text)
        })
    }
}

/// The certificate in use.
#[derive(Debug)]
pub struct Certificates {
    is_issued_by_cluster: bool,
    reloader: Arc<Certificate>,
}

impl Certificates {
    pub fn new(source: CertificateSource, authority: Arc<Authority>) -> Result<Certificates> {
        let is_issued_by_cluster = matches!(source, CertificateSource::Cluster(_));
        let reloader = match source {
            CertificateSource::Files(files) => {
                Certificate::new(Duration::ZERO, move |_| files.load())
            }
            CertificateSource::Cluster(host) => Certificate::new(VALID / 3 * 2, move |now| {
                let pem = authority.issue_for_web(&host, VALID, now)?;
                parse(&pem, &pem).map_err(Error::bug)
            }),
        }?;
        Ok(Certificates {
            is_issued_by_cluster,
            reloader,
        })
    }

    pub fn is_issued_by_cluster(&self) -> bool {
        self.is_issued_by_cluster
    }

    /// The SHA-256 hash of the certificate in hexadecimal.
    pub fn fingerprint(&self) -> String {
        let key = self.reloader.current();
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

    /// Refreshes the certificate until the future is dropped.
    pub async fn keep_current(&self) {
        self.reloader.keep_current(CHECK_EVERY).await;
    }
}

/// Accepts TLS 1.2 and 1.3 with the current certificate.
pub fn acceptor(certificates: &Certificates) -> Result<TlsAcceptor> {
    certificates.reloader.https_acceptor()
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
    use std::time::SystemTime;

    fn authority() -> Arc<Authority> {
        Arc::new(Authority::create(ClusterId([1; 16]), SystemTime::now()).unwrap())
    }

    #[test]
    fn a_certificate_from_the_cluster_is_replaced_before_it_expires() {
        let source = CertificateSource::Cluster("meta-1".into());
        let certificates = Certificates::new(source, authority()).unwrap();
        let (first, now) = (certificates.fingerprint(), SystemTime::now());
        assert_eq!(first.len(), 32 * 3 - 1);
        certificates.reloader.reload(now + VALID / 2).unwrap();
        assert_eq!(certificates.fingerprint(), first);
        certificates.reloader.reload(now + VALID / 4 * 3).unwrap();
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
