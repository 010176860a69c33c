//! Small files that distinguish incarnations.
//!
//! `restored-CLUSTER.toml` lies next to a checkpoint or in a survivor's directory, and has the number of the last
//! incarnation that was restored from there. `superseded` lies in the directory of a metaserver that a restore replaced.

use super::failed;
use quarry_common::durable;
use quarry_common::ids::ClusterId;
use quarry_common::{Code, Error, Result};
use std::fs;
use std::path::{Path, PathBuf};

const SUPERSEDED: &str = "superseded";
const INCARNATION: &str = "incarnation = ";

fn ledger(dir: &Path, cluster: ClusterId) -> PathBuf {
    dir.join(format!("restored-{cluster}.toml"))
}

/// The last incarnation that was restored from `dir`, or 0 if none is known.
pub(super) fn last_restored(dir: &Path, cluster: ClusterId) -> u16 {
    let text = fs::read_to_string(ledger(dir, cluster)).unwrap_or_default();
    let number = text.trim().strip_prefix(INCARNATION);
    number.and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// Records a restore, if `dir` is writable. Otherwise the dataservers correct a number that is used twice.
pub(super) fn note_restored(dir: &Path, cluster: ClusterId, number: u16) {
    let text = format!("{INCARNATION}{number}\n");
    if let Err(error) = durable::replace(&ledger(dir, cluster), text.as_bytes()) {
        tracing::debug!("cannot record the restore in {}: {error}", dir.display());
    }
}

/// Durably marks a metaserver's directory as replaced by the incarnation `number`.
pub(crate) fn mark_superseded(dir: &Path, number: u16) -> Result<()> {
    let path = dir.join(SUPERSEDED);
    let text = format!("Incarnation {number} of the cluster has replaced this metaserver.\n");
    durable::replace(&path, text.as_bytes()).map_err(|error| failed("write", &path, error))
}

/// Refuses the directory of a metaserver that a restore has replaced.
///
/// # Errors
/// `Configuration`, with the remedy.
pub fn check_not_superseded(dir: &Path) -> Result<()> {
    if !dir.join(SUPERSEDED).exists() {
        return Ok(());
    }
    let text = format!(
        "the cluster's metadata was restored without the metaserver in {}, which must not run again: to use this \
         machine, add a new metaserver with an empty directory ('quarry metaserver add')",
        dir.display()
    );
    Err(Error::new(Code::Configuration, text))
}
