//! Whether backups can be restored: what is damaged, and what that costs.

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

/// What was found.
#[derive(Debug, Default)]
pub struct VerifyReport {
    /// Backups that were looked at.
    pub backups: usize,
    /// Packs that there are.
    pub packs: usize,
    /// Bytes in them.
    pub bytes: u64,
    /// Damaged or missing objects, and what is wrong with each.
    pub damaged: BTreeMap<String, String>,
    /// What backups lack by that.
    pub lost: Vec<(BackupId, Lost)>,
}

impl VerifyReport {
    /// Whether nothing at all is damaged.
    pub fn is_clean(&self) -> bool {
        self.lost.is_empty() && self.damaged.is_empty()
    }
}

/// Looks at everything that backups need: that it is there and has its length, and if `deep`, every byte. What is found to be damaged
/// is not relied on by later backups.
///
/// # Errors
/// Those of the store. Damage is none: it is what this is for.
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

/// Looks at what is there, and at what is known to be damaged.
async fn check_structure(repository: &Arc<Repository>) -> Result<VerifyReport> {
    let mut report = VerifyReport::default();
    for name in CONFIGURATIONS {
        let read = repository.store.get(name, None).await;
        match read.and_then(|bytes| Configuration::parse(&bytes)) {
            Err(error) if is_damage(&error) || error.code == Code::NotFound => {
                let text =
                    "is damaged or missing; its copy is good: 'quarry backup prune' mends it";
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
            "{}; nothing is lost by that: 'quarry backup prune' mends it",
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

/// Reads all packs, and notes what is damaged.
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
