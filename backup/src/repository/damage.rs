//! Records the damage that any command finds, and tells which backups it affects.
//!
//! The records in `damaged/` name blobs, not backups. So a backup counts as repaired as soon as a later one has stored
//! its blobs again.

use super::blobs::Blobs;
use super::catalogue::{examine, is_unwritable, marks, write_lost};
use super::lookup::inventory::Inventory;
use super::reachability::Marker;
use super::{DAMAGED, ListedBackup, Repository, is_archived};
use crate::format::ids::{BackupId, BlobId};
use quarry_common::error::Result;
use quarry_common::task::BoxFuture;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

/// The most blobs in the record of lost ones. One is enough to make backups and lists check all.
pub(crate) const LOST_MAX: usize = 100_000;

/// The effect of a repository's damage.
#[derive(Default)]
pub(crate) struct Assessment {
    /// The backups that need lost data.
    pub(crate) backups: BTreeSet<BackupId>,
    /// Blobs that they need, up to [`LOST_MAX`].
    pub(crate) lost: HashSet<BlobId>,
}

/// The backups that need lost data, if any command has recorded damage. Otherwise this costs one request.
///
/// # Errors
/// Store errors.
pub async fn known(
    repository: &Arc<Repository>,
    backups: &[ListedBackup],
) -> Result<BTreeSet<BackupId>> {
    if repository.store.list(DAMAGED).await?.is_empty() {
        return Ok(BTreeSet::new());
    }
    Ok(assess(repository, backups).await?.backups)
}

/// Finds the backups that need packs which are missing, cut short or recorded as damaged. Writes nothing.
#[inline(never)]
pub(crate) fn assess<'a>(
    repository: &'a Arc<Repository>,
    backups: &'a [ListedBackup],
) -> BoxFuture<'a, Result<Assessment>> {
    Box::pin(async move {
        let mut found = Assessment::default();
        let inventory = Inventory::load(repository).await?;
        let index = Arc::new(inventory.index(&HashSet::new())?);
        if inventory.is_whole(&index)? {
            return Ok(found);
        }
        let blobs = Blobs::new(repository.clone(), index.clone());
        let mut marker = Marker::default();
        let mut note = |blob, _| {
            if found.lost.len() < LOST_MAX && index.locate(&blob)?.is_none() {
                found.lost.insert(blob);
            }
            Ok(())
        };
        for backup in backups {
            let Ok(manifest) = &backup.manifest else {
                continue;
            };
            match marker.add(&blobs, &manifest.root, &mut note).await {
                Ok(lost) if lost.is_empty() => {}
                Ok(_) => drop(found.backups.insert(backup.id.clone())),
                Err(error) if is_archived(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    })
}

/// Checks the packs from which `blobs` has failed to read, and records their damage and the blobs that no pack had.
///
/// # Errors
/// Store errors. A store that is full or read-only keeps no record, which is only logged.
#[inline(never)]
pub fn record_failed_reads(blobs: &Blobs) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let failed = blobs.failed_reads();
        let repository = blobs.repository();
        if !failed.packs.is_empty() {
            let inventory = Inventory::load(repository).await?;
            let suspects = (inventory.packs.iter()).filter(|pack| failed.packs.contains(&pack.id));
            for pack in suspects {
                examine(repository, inventory.pack(pack)?).await?;
            }
        }
        add_lost(repository, failed.lost).await
    })
}

/// Adds blobs to the record of lost ones. The next prune removes those that are stored or no longer needed.
pub(crate) async fn add_lost(repository: &Repository, mut lost: HashSet<BlobId>) -> Result<()> {
    if lost.is_empty() {
        return Ok(());
    }
    let (_, recorded) = marks(repository).await?;
    for blob in &recorded {
        lost.remove(blob);
    }
    if lost.is_empty() {
        return Ok(());
    }
    let all: Vec<BlobId> = lost.into_iter().chain(recorded).take(LOST_MAX).collect();
    match write_lost(repository, &all).await {
        Err(error) if is_unwritable(&error) => {
            tracing::warn!("cannot record the lost data for later backups: {error}");
            Ok(())
        }
        written => written,
    }
}
