//! TLS with client certificates, from files that are reloaded without a restart.

use quarry_common::identity::Identity;
use quarry_common::{Code, Error, Result, input_file};
use quarry_monitor::tls::Reloader;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The PEM files of a gateway that requires TLS.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// The gateway's certificate chain.
    pub chain: PathBuf,
    /// The gateway's private key. It may be in the same file as the chain.
    pub key: PathBuf,
    /// The certificate authorities whose clients are admitted.
    pub client_ca: PathBuf,
    /// The revocation lists of those authorities.
    pub crl: Option<PathBuf>,
}

impl TlsFiles {
    /// Refuses the cluster's own CA. Each user and server has a certificate from it, revoked ones too, and all of them
    /// would get the rights of the gateway's user.
    fn check_foreign(&self, own: &Identity) -> Result<()> {
        let authorities: Vec<CertificateDer<'static>> = read_all(&self.client_ca, "a certificate")?;
        if !authorities.contains(own.authority()) {
            return Ok(());
        }
        let why = "it is the cluster's CA, which would admit every user of the cluster: \
                   create a separate CA for NBD clients";
        Err(unusable(&self.client_ca, why))
    }

    pub(crate) fn server_config(&self) -> Result<ServerConfig> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let mut roots = RootCertStore::empty();
        for authority in read_all::<CertificateDer<'static>>(&self.client_ca, "a certificate")? {
            let added = roots.add(authority);
            added.map_err(|error| unusable(&self.client_ca, error))?;
        }
        let crls: Vec<CertificateRevocationListDer<'static>> = match &self.crl {
            Some(path) => read_all(path, "a revocation list")?,
            None => Vec::new(),
        };
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                .with_crls(crls)
                .build()
                .map_err(|error| unusable(self.crl.as_ref().unwrap_or(&self.client_ca), error))?;
        let chain: Vec<CertificateDer<'static>> = read_all(&self.chain, "a certificate")?;
        let mut keys: Vec<PrivateKeyDer<'static>> =
            read_all(&self.key, "a private key without a password")?;
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::bug(format!("cannot set up TLS: {error}")))?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, keys.swap_remove(0))
            .map_err(|error| match error {
                rustls::Error::InconsistentKeys(_) => unusable(
                    &self.key,
                    format!("it is not the key of {}", self.chain.display()),
                ),
                error => unusable(&self.chain, error),
            })?;
        // A resumed session would skip the check for expiry and revocation.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }
}

fn unusable(path: &Path, why: impl Display) -> Error {
    let text = format!("cannot use {} for TLS: {why}", path.display());
    Error::new(Code::Configuration, text)
}

/// Reads the sections of one type from a PEM file, which must have at least one.
fn read_all<T: PemObject>(path: &Path, what: &str) -> Result<Vec<T>> {
    let file = input_file::read(path).map_err(|error| unusable(path, error))?;
    let all: Result<Vec<T>, _> = T::pem_slice_iter(file.text.as_bytes()).collect();
    let all = all.ok().filter(|all| !all.is_empty());
    all.ok_or_else(|| unusable(path, format!("expected {what} in PEM format")))
}

/// The TLS configuration in use.
pub(crate) type Tls = Arc<Reloader<ServerConfig>>;

/// Loads the files of a gateway with the identity `own`.
pub(crate) fn load(files: TlsFiles, own: Identity) -> Result<Tls> {
    Reloader::new(Duration::ZERO, move |_| {
        files.check_foreign(&own)?;
        files.server_config()
    })
}
