//! The certificates of TCP listeners, which are replaced without a restart.

use crate::BoxFuture;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result, input_file};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{self, ServerConfig};

/// A certificate or a TLS configuration that is loaded again periodically, for later connections.
pub struct Reloader<T> {
    load: Box<dyn Fn(SystemTime) -> Result<T> + Send + Sync>,
    keep_for: Duration,
    /// With the time at which it was loaded.
    current: Mutex<(Arc<T>, SystemTime)>,
}

/// The certificate of an HTTPS server.
pub type Certificate = Reloader<CertifiedKey>;

impl<T: Send + Sync + 'static> Reloader<T> {
    /// Calls `load` with the current time. Each result stays in use for at least `keep_for`.
    pub fn new(
        keep_for: Duration,
        load: impl Fn(SystemTime) -> Result<T> + Send + Sync + 'static,
    ) -> Result<Arc<Reloader<T>>> {
        let now = SystemTime::now();
        Ok(Arc::new(Reloader {
            current: Mutex::new((Arc::new(load(now)?), now)),
            load: Box::new(load),
            keep_for,
        }))
    }

    /// The value in use.
    pub fn current(&self) -> Arc<T> {
        Arc::clone(&lock(&self.current).0)
    }

    /// Replaces the value if that is due. After an error the previous one stays in use.
    pub fn reload(&self, now: SystemTime) -> Result<()> {
        let age = now.duration_since(lock(&self.current).1);
        if !age.is_ok_and(|age| age < self.keep_for) {
            let loaded = Arc::new((self.load)(now)?);
            *lock(&self.current) = (loaded, now);
        }
        Ok(())
    }

    /// Reloads at each `interval` until the future is dropped.
    pub fn keep_current(self: &Arc<Self>, interval: Duration) -> BoxFuture<'static, ()> {
        let reloader = Arc::clone(self);
        Box::pin(async move {
            let mut was_failing = false;
            loop {
                tokio::time::sleep(interval).await;
                let reloaded = reloader.reload(SystemTime::now());
                match (&reloaded, was_failing) {
                    (Err(error), false) => {
                        tracing::warn!("keeping the previous TLS files: {error}")
                    }
                    (Ok(()), true) => tracing::info!("the TLS files are usable again"),
                    _ => {}
                }
                was_failing = reloaded.is_err();
            }
        })
    }
}

impl Certificate {
    /// Loads a certificate chain and its key from PEM files.
    #[doc(hidden)]
    pub fn from_files(chain: PathBuf, key: PathBuf) -> Result<Arc<Certificate>> {
        Certificate::new(Duration::ZERO, move |_| {
            parse(&read_pem(&chain, "TLS")?, &read_pem(&key, "TLS")?).map_err(|why| {
                let (chain, key) = (chain.display(), key.display());
                let text = format!("cannot use the certificate {chain} with the key {key}: {why}");
                Error::new(Code::Configuration, text)
            })
        })
    }

    /// Accepts HTTP/1.1 over TLS 1.2 and 1.3, with the certificate that is current at each handshake.
    pub fn https_acceptor(self: &Arc<Self>) -> Result<TlsAcceptor> {
        let mut config =
            ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()
                .map_err(|error| Error::bug(format!("cannot set up TLS: {error}")))?
                .with_no_client_auth()
                .with_cert_resolver(self.clone());
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(TlsAcceptor::from(Arc::new(config)))
    }
}

impl ResolvesServerCert for Certificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl<T> fmt::Debug for Reloader<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloader").finish_non_exhaustive()
    }
}

/// Reads a PEM file. `purpose` names its use in the error.
pub fn read_pem(path: &Path, purpose: &str) -> Result<String> {
    let file = input_file::read(path).map_err(|error| {
        let text = format!("cannot read {} for {purpose}: {error}", path.display());
        Error::new(Code::Configuration, text)
    })?;
    Ok(file.text)
}

/// Parses a certificate chain and its private key. The error is the cause, without the files' names.
pub fn parse(chain: &str, key: &str) -> Result<CertifiedKey, String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_reload_keeps_the_previous_value() {
        let results = Mutex::new(vec![Ok(1), Err(Error::bug("unreadable")), Ok(2)]);
        let reloader = Reloader::new(Duration::ZERO, move |_| lock(&results).remove(0)).unwrap();
        reloader.reload(SystemTime::now()).unwrap_err();
        assert_eq!(*reloader.current(), 1);
        reloader.reload(SystemTime::now()).unwrap();
        assert_eq!(*reloader.current(), 2);
    }
}
