//! The gateway's certificate, which is replaced without a restart.

use crate::config::CertificateFiles;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result, input_file};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio_rustls::TlsAcceptor;

/// The interval at which the files are read again.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The contents of [`CertificateFiles`].
#[derive(PartialEq)]
struct Pem {
    chain: String,
    key: String,
}

/// Accepts TLS 1.2 and 1.3 with the current certificate.
pub(crate) struct Tls {
    files: CertificateFiles,
    current: Mutex<(Pem, TlsAcceptor)>,
}

impl Tls {
    pub fn load(files: CertificateFiles) -> Result<Tls> {
        let pem = read(&files)?;
        let acceptor = build_acceptor(&files, &pem)?;
        let current = Mutex::new((pem, acceptor));
        Ok(Tls { files, current })
    }

    fn current(&self) -> MutexGuard<'_, (Pem, TlsAcceptor)> {
        lock(&self.current)
    }

    pub fn acceptor(&self) -> TlsAcceptor {
        self.current().1.clone()
    }

    /// Follows changes of the files until it is dropped.
    pub async fn keep_current(self: Arc<Tls>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Err(error) = self.reload() {
                tracing::warn!("the gateway keeps its previous certificate: {error}");
            }
        }
    }

    fn reload(&self) -> Result<()> {
        let pem = read(&self.files)?;
        if pem != self.current().0 {
            let acceptor = build_acceptor(&self.files, &pem)?;
            *self.current() = (pem, acceptor);
            tracing::info!(
                "using the new certificate in {}",
                self.files.chain.display()
            );
        }
        Ok(())
    }
}

fn read(files: &CertificateFiles) -> Result<Pem> {
    let read = |path: &Path| match input_file::read(path) {
        Ok(file) => Ok(file.text),
        Err(error) => {
            let text = format!("cannot read {} for TLS: {error}", path.display());
            Err(Error::new(Code::Configuration, text))
        }
    };
    Ok(Pem {
        chain: read(&files.chain)?,
        key: read(&files.key)?,
    })
}

fn build_acceptor(files: &CertificateFiles, pem: &Pem) -> Result<TlsAcceptor> {
    let mut config = server_config(pem).map_err(|why| {
        let (chain, key) = (files.chain.display(), files.key.display());
        let text = format!("cannot use the certificate {chain} with the key {key}: {why}");
        Error::new(Code::Configuration, text)
    })?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

fn server_config(pem: &Pem) -> Result<ServerConfig, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.chain.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain = chain.ok_or("expected a certificate in PEM format ('BEGIN CERTIFICATE')")?;
    let key = PrivateKeyDer::from_pem_slice(pem.key.as_bytes())
        .map_err(|_| "expected a private key in PEM format, without a password")?;
    ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                "the key does not belong to the first certificate".to_owned()
            }
            error => error.to_string(),
        })
}
