//! Keeps a restore out of the repository that it reads.
//!
//! The repository is recognized by the id in its configuration. Unlike a comparison of paths, that works for every way
//! to reach it: symbolic links, bind mounts, network shares, and mounts or URLs of a cluster.

use super::Destination;
use crate::format::configuration::Configuration;
use crate::repository::CONFIGURATIONS;
use crate::repository::blobs::Blobs;
use quarry_common::error::{Code, Error, Result};

/// No configuration is longer.
const CONFIGURATION_LEN_MAX: usize = 16 << 10;

/// Refuses a directory of the destination that is the repository of `blobs`.
///
/// # Errors
/// `Invalid`.
pub async fn check_is_not_repository<D: Destination>(
    blobs: &Blobs,
    destination: &D,
    folder: &D::Folder,
) -> Result<()> {
    for name in CONFIGURATIONS {
        let read = destination.peek(folder, name, CONFIGURATION_LEN_MAX).await;
        let found = read.and_then(|bytes| Configuration::parse(&bytes).ok());
        if found.is_some_and(|found| found.id == blobs.repository().id) {
            let text = "cannot restore into the backup repository: choose a destination outside it";
            return Err(Error::new(Code::Invalid, text));
        }
    }
    Ok(())
}
