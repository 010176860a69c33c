//! Checks that backups are restorable: finds damaged or missing objects and the files that they affect.

use crate::format::configuration::Configuration;
use crate::format::ids::{BackupId, BlobId, PackId};
use crate::repository::blobs::Blobs;
use crate::repository::catalogue::{Pack, examine};
use crate::repository::damage::{LOST_MAX, add_lost, record_failed_reads};
use crate::repository::lookup::inventory::Inventory;
use crate::repository::reachability::{Lost, Marker};
use crate::repository::temporary::spill::SpillMap;
use crate::repository::writer::Kind;
use crate::repository::{
    BACKUPS, CONFIGURATIONS, INDEX, PACKS, Repository, TREES, each, is_archived, is_damage,
    tree_copies,
};
use quarry_client::Progress;
use quarry_common::error::{Code, Error, Result};
use quarry_common::task::BoxFuture;
use std::collections::{BTreeMap, HashMap, HashSet};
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

/// The result of reading all packs.
#[derive(Default)]
struct Findings {
    /// Packs that are or were damaged. A read-only store cannot record their state.
    examined: HashMap<PackId, Pack>,
    damaged_copies: Vec<PackId>,
    /// Number of packs that were not read because they are archived, and the error of one.
    archived: Option<(usize, Error)>,
}

/// Checks that every object the backups need exists and has the right length. With `deep`, also reads and checks every
/// byte. Later backups do not reuse blobs that are found to be damaged.
///
/// # Errors
/// Store errors. Damage is not an error: it is listed in the report. `NotYet` if archived packs prevent a complete
/// check and no damage was found elsewhere.
pub async fn verify(
    repository: &Arc<Repository>,
    deep: bool,
    progress: &Arc<Progress>,
) -> Result<VerifyReport> {
    verify_boxed(repository, deep, progress).await
}

#[inline(never)]
fn verify_boxed<'a>(
    repository: &'a Arc<Repository>,
    deep: bool,
    progress: &'a Arc<Progress>,
) -> BoxFuture<'a, Result<VerifyReport>> {
    Box::pin(async move {
        let findings = if deep {
            check_all_packs(repository, progress).await?
        } else {
            Findings::default()
        };
        let report = loop {
            let before = pack_names(repository).await?;
            let report = check_structure(repository, &findings).await?;
            // A blob that a prune moves meanwhile may be seen in neither pack.
            if report.is_clean() || pack_names(repository).await?.is_superset(&before) {
                break report;
            }
        };
        if let Some((count, error)) = findings.archived {
            let text = format!("{count} of {} packs were not read", report.packs);
            if report.is_clean() {
                return Err(error.context(format!("no damage found, but {text}")));
            }
            tracing::warn!("{text}: {error}");
        }
        Ok(report)
    })
}

async fn pack_names(repository: &Repository) -> Result<HashSet<String>> {
    let packs = repository.store.list(PACKS).await?;
    Ok(packs.into_iter().map(|pack| pack.name).collect())
}

/// Checks the objects that exist against the backups and the recorded damage.
async fn check_structure(
    repository: &Arc<Repository>,
    findings: &Findings,
) -> Result<VerifyReport> {
    let mut report = VerifyReport::default();
    let mut intact = Vec::new();
    for name in CONFIGURATIONS {
        let read = repository.store.get(name, None).await;
        match read.and_then(|bytes| Configuration::parse(&bytes)) {
            Err(error) if is_damage(&error) || error.code == Code::NotFound => {
                let text = "is damaged or missing; the other copy is intact: run 'quarry backup prune' to repair it";
                report.damaged.insert(name.into(), text.into());
            }
            read => intact.push(read?),
        }
    }
    if intact.first() != intact.last() {
        let text = "differs from repository.toml, as after an unfinished change of the password: run 'quarry backup passwd'";
        report.damaged.insert(CONFIGURATIONS[1].into(), text.into());
    }
    let mut listing = repository.listing().await?;
    listing.discard_copies();
    let backups = listing.read().await?;
    if backups.iter().any(|backup| backup.manifest.is_err()) {
        // A copy would hide the damage from other commands.
        listing.write_cache(&backups).await;
    }
    report.backups = backups.len();
    let mut inventory = Inventory::load(repository).await?;
    for number in 0..inventory.packs.len() {
        if let Some(examined) = findings.examined.get(&inventory.packs[number].id) {
            inventory.handle_examined(number, examined.clone())?;
        }
    }
    let mut bad_copies = findings.damaged_copies.clone();
    for pack in &inventory.packs {
        if !pack.has_copy && inventory.copies.contains_key(&pack.id) {
            bad_copies.push(pack.id);
        }
    }
    for id in bad_copies {
        let text = format!(
            "is a damaged copy of {PACKS}/{id}; no data is lost: run 'quarry backup prune' to repair it"
        );
        report.damaged.insert(format!("{TREES}/{id}"), text);
    }
    for (name, error) in &inventory.damaged_indexes {
        let text = format!(
            "{}; no data is lost: run 'quarry backup prune' to repair it",
            error.text
        );
        report.damaged.insert(format!("{INDEX}/{name}"), text);
    }
    report.packs = inventory.packs.len();
    report.bytes = inventory.packs.iter().map(|pack| pack.len).sum();
    for pack in &inventory.packs {
        if let Some(damage) = &pack.damage {
            let name = format!("{PACKS}/{}", pack.id);
            report.damaged.insert(name, damage.why.clone());
        }
    }
    let index = Arc::new(inventory.index(&HashSet::new())?);
    let blobs = Blobs::new(repository.clone(), index.clone());
    // The blobs that backups need and no pack has.
    let mut absent = SpillMap::<0>::default();
    let mut note = |id: BlobId, _: Kind| match index.locate(&id)? {
        Some(_) => Ok(()),
        None => absent.insert(id.0, []),
    };
    let mut marker = Marker::default();
    for listed in backups {
        let lost = match listed.manifest {
            Ok(manifest) => {
                let lost = marker.add(&blobs, &manifest.root, &mut note).await?;
                if let Some(error) = inventory.opaque_error().filter(|_| !lost.is_empty()) {
                    return Err(error.context(format!("cannot check backup {}", listed.id)));
                }
                lost
            }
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
    for (pack, (_, range)) in &inventory.missing {
        // A missing pack that no backup needs was deleted on purpose.
        for slot in inventory.slots(*range)? {
            if absent.get(&slot.id.0)?.is_some() {
                let name = format!("{PACKS}/{pack}");
                report.damaged.insert(name, "is missing".into());
                break;
            }
        }
    }
    let mut lost = HashSet::new();
    absent.for_each(|blob, _| {
        lost.extend((lost.len() < LOST_MAX).then_some(BlobId(blob)));
        Ok(())
    })?;
    add_lost(repository, lost).await?;
    record_failed_reads(&blobs).await?;
    Ok(report)
}

/// Reads all packs and tree copies, and records the damage.
async fn check_all_packs(
    repository: &Arc<Repository>,
    progress: &Arc<Progress>,
) -> Result<Findings> {
    let inventory = Arc::new(Inventory::load(repository).await?);
    let count = inventory.packs.len();
    let total = inventory.packs.iter().map(|pack| pack.len).sum();
    progress.files_total.store(count as u64, Ordering::Relaxed);
    progress.bytes_total.store(total, Ordering::Relaxed);
    progress.walk_done.store(true, Ordering::Relaxed);
    let results = each(0..count, PACKS_AT_ONCE, |number| {
        let repository = repository.clone();
        let progress = progress.clone();
        let inventory = inventory.clone();
        async move {
            let pack = &inventory.packs[number];
            let is_copy_bad = pack.has_copy && !tree_copies::check(&repository, pack.id).await?;
            let examined = match examine(&repository, inventory.pack(pack)?).await {
                Ok(now) => Ok((now.damage.is_some() || pack.damage.is_some()).then_some(now)),
                Err(error) if is_archived(&error) => Err(error),
                Err(error) => return Err(error),
            };
            progress.bytes.fetch_add(pack.len, Ordering::Relaxed);
            progress.files.fetch_add(1, Ordering::Relaxed);
            Ok((pack.id, is_copy_bad, examined))
        }
    });
    let mut findings = Findings::default();
    for (id, is_copy_bad, examined) in results.await? {
        findings.damaged_copies.extend(is_copy_bad.then_some(id));
        match examined {
            Ok(pack) => findings.examined.extend(pack.map(|pack| (id, pack))),
            Err(error) => findings.archived.get_or_insert((0, error)).0 += 1,
        }
    }
    Ok(findings)
}
