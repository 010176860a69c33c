//! Checks that backups are restorable: finds damaged or missing objects and the files that they affect.

use crate::format::configuration::Configuration;
use crate::format::ids::BackupId;
use crate::repository::blobs::Blobs;
use crate::repository::catalogue::{Catalogue, examine};
use crate::repository::reachability::{Lost, Reachability};
use crate::repository::{BACKUPS, CONFIGURATIONS, INDEX, PACKS, Repository, each, is_damage};
use quarry_client::Progress;
use quarry_common::error::{Code, Result};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

#[allow(deprecated)]
pub use crate::deprecated::Verified;

/// Packs that are read at a time.
const PACKS_AT_ONCE: usize = 3;

/// The result of verifying a repository.
#[derive(Debug, Default)]
pub struct VerifyReport {
    /// Number of backups checked.
    pub backups: usize,
    /// Number of packs in the repository.
    pub packs: usize,
    /// Total size of the packs in bytes.
    pub bytes: u64,
    /// Damaged or missing objects, each with a description of the problem.
    pub damaged: BTreeMap<String, String>,
    /// The data that each affected backup has lost.
    pub lost: Vec<(BackupId, Lost)>,
}

impl VerifyReport {
    /// Whether nothing at all is damaged.
    pub fn is_clean(&self) -> bool {
        self.lost.is_empty() && self.damaged.is_empty()
    }
}

/// Checks that every object the backups need exists and has the right length. With `deep`, also reads and checks every
/// byte. Later backups do not reuse blobs that are found to be damaged.
///
/// # Errors
/// Store errors. Damage is not an error: it is listed in the report.
pub async fn verify(
    repository: &Arc<Repository>,
    deep: bool,
    progress: &Arc<Progress>,
) -> Result<VerifyReport> {
    if deep {
        check_all_packs(repository, progress).await?;
    }
    loop {
        let before = pack_names(repository).await?;
        let report = check_structure(repository).await?;
        // What a prune moves meanwhile may be seen neither where it was nor where it is.
        if report.is_clean() || pack_names(repository).await?.is_superset(&before) {
            return Ok(report);
        }
    }
}

async fn pack_names(repository: &Repository) -> Result<HashSet<String>> {
    let packs = repository.store.list(PACKS).await?;
    Ok(packs.into_iter().map(|pack| pack.name).collect())
}

/// Checks the objects that exist against the backups and the recorded damage.
async fn check_structure(repository: &Arc<Repository>) -> Result<VerifyReport> {
    let mut report = VerifyReport::default();
    for name in CONFIGURATIONS {
        let read = repository.store.get(name, None).await;
        match read.and_then(|bytes| Configuration::parse(&bytes)) {
            Err(error) if is_damage(&error) || error.code == Code::NotFound => {
                let text = "is damaged or missing; the other copy is intact: run 'quarry backup prune' to repair it";
                report.damaged.insert(name.into(), text.into());
            }
            read => drop(read?),
        }
    }
    let backups = repository.backups().await?;
    report.backups = backups.len();
    let catalogue = Catalogue::load(repository).await?;
    for (name, error) in &catalogue.damaged_indexes {
        let text = format!(
            "{}; no data is lost: run 'quarry backup prune' to repair it",
            error.text
        );
        report.damaged.insert(format!("{INDEX}/{name}"), text);
    }
    report.packs = catalogue.packs.len();
    report.bytes = catalogue.packs.iter().map(|pack| pack.len).sum();
    for pack in &catalogue.packs {
        if let Some(damage) = &pack.damage {
            let name = format!("{PACKS}/{}", pack.id);
            report.damaged.insert(name, damage.why.clone());
        }
    }
    let index = Arc::new(catalogue.index(&HashSet::new()));
    let blobs = Blobs::new(repository.clone(), index.clone());
    let mut reachability = Reachability::default();
    for listed in backups {
        let lost = match listed.manifest {
            Ok(manifest) => reachability.add(&blobs, &manifest.root).await?,
            Err(error) => {
                let name = format!("{BACKUPS}/{}", listed.id);
                report.damaged.insert(name, error.text);
                Arc::new(Lost::folder())
            }
        };
        if !lost.is_empty() {
            report.lost.push((listed.id, (*lost).clone()));
        }
    }
    for pack in catalogue.missing.values() {
        let mut slots = pack.slots.iter();
        // One that nobody needs has been removed.
        if slots.any(|slot| reachability.blobs.contains_key(&slot.id) && !index.has(&slot.id)) {
            let name = format!("{PACKS}/{}", pack.id);
            report.damaged.insert(name, "is missing".into());
        }
    }
    Ok(report)
}

/// Reads all packs and records their damage.
async fn check_all_packs(repository: &Arc<Repository>, progress: &Arc<Progress>) -> Result<()> {
    let packs = Catalogue::load(repository).await?.packs;
    let total = packs.iter().map(|pack| pack.len).sum();
    progress
        .files_total
        .store(packs.len() as u64, Ordering::Relaxed);
    progress.bytes_total.store(total, Ordering::Relaxed);
    progress.walk_done.store(true, Ordering::Relaxed);
    let examined = each(packs, PACKS_AT_ONCE, |pack| {
        let (repository, progress) = (repository.clone(), progress.clone());
        async move {
            let len = pack.len;
            examine(&repository, pack).await?;
            progress.bytes.fetch_add(len, Ordering::Relaxed);
            progress.files.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }
    });
    examined.await.map(drop)
}
