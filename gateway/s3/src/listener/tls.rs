//! The gateway's certificate.

use crate::config::CertificateFiles;
use quarry_common::{Code, Error, Result};
use quarry_monitor::tls::{Certificate, parse, read_pem};
use std::sync::Arc;
use std::time::Duration;

/// The interval at which the files are read again.
pub(crate) const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// Loads the certificate from the operator's files.
pub(crate) fn load(files: CertificateFiles) -> Result<Arc<Certificate>> {
    Certificate::new(Duration::ZERO, move |_| {
        parse(
            &read_pem(&files.chain, "TLS")?,
            &read_pem(&files.key, "TLS")?,
        )
        .map_err(|why| {
            let (chain, key) = (files.chain.display(), files.key.display());
            let text = format!("cannot use the certificate {chain} with the key {key}: {why}");
            Error::new(Code::Configuration, text)
        })
    })
}
