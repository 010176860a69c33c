//! The gateway's certificate.

use crate::config::CertificateFiles;
use quarry_common::Result;
use quarry_monitor::tls::Certificate;
use std::sync::Arc;
use std::time::Duration;

/// The interval at which the files are read again.
pub(crate) const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// Loads the certificate from the operator's files.
pub(crate) fn load(files: CertificateFiles) -> Result<Arc<Certificate>> {
    Certificate::from_files(files.chain, files.key)
}
