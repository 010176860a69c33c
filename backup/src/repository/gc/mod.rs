//! Garbage collection (`prune`) that runs concurrently with other runs, on stores without locks.
//!
//! # Rules
//! 1. A run that depends on existing objects first **announces** itself, then **reads** the garbage lists, then records
//!    which lists it has read ([`Run::begin`]). It uses nothing that those lists name: it does not build on a forgotten
//!    backup, and it does not count a blob as stored if the blob is only in a listed pack.
//! 2. The objects in a list are **deleted** once every active run has read that list. The collector lists the active
//!    runs after the garbage list was written, and lists the backups after that. It copies the blobs that those backups
//!    need out of a listed pack before deleting the pack. It deletes the list last.
//! 3. A run that has not renewed its announcement for a day is **fenced**: an empty object takes the name of its
//!    manifest, so the run can never commit.
//!
//! # Why no live data is deleted
//! Suppose run R depends on a blob in a pack that is in none of the lists it read. If the pack is listed later, R
//! announced itself before that list was written. A collector then either sees that R is active and has not read the
//! list, and waits; or R has ended, and the collector sees its backup, because it lists backups after runs. (If R
//! missed a list because it was already deleted, the list's packs were deleted before it, and R did not see them
//! either: it lists packs after garbage lists.)
//!
//! Suppose R builds on backup B. It reuses directories of B without reading them, and B may need blobs in listed packs.
//! B was in no list that R read, so by the same argument B exists as long as R is active. A collector that deletes
//! packs in the meantime sees B, or the backup that B was built on if B was not yet committed, and copies the blobs it
//! needs. Once R has ended, its own backup keeps those blobs live.
//!
//! Concurrent collectors are safe too: each has announced itself and depends only on unlisted packs, and a listed
//! object is never used again. Even a collector that was presumed dead and then resumes can safely finish its
//! deletions.
//!
//! Clocks only decide which runs are presumed dead, and rule 3 makes that decision safe. The extra day for which
//! garbage is kept (`GRACE`) protects readers, which do not announce themselves, while they restore a backup that was
//! just forgotten. A reader of any other backup reloads the index when a pack disappears ([`super::blobs::Blobs::load`]).
//!
//! # Damage
//! A damaged pack is garbage: the collector checks it once more and copies the readable blobs. It records the lost
//! blobs, so that the next backup checks all files rather than only the changed ones, and stores again the data that
//! the cluster still has.
//!
//! # Archived and retained objects
//! An archived pack cannot be repacked, so it stays until none of its blobs is live. An object that the store refuses
//! to delete keeps its garbage list in place, and a later prune tries again.

mod expiry;
pub(super) mod sweep;

use super::catalogue::has_pack_header;
use super::lookup::inventory::Inventory;
use super::run::{GarbageList, Run};
use super::writer::StoredPacks;
use super::{
    AT_ONCE, BACKUPS, CONFIGURATIONS, DAMAGED, GARBAGE, INDEX, PACKS, Repository, TREES, each,
    is_damage, is_full, is_retained,
};
use crate::format::configuration::Configuration;
use crate::format::ids::{BackupId, PackId};
use crate::format::running::{GARBAGE_VERSION, Garbage, Task};
use expiry::decide;
use quarry_common::error::{Code, Error, Result};
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use std::collections::HashSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use sweep::{Sweep, roots};

pub(crate) use expiry::decide_among;
pub use expiry::{BackupPreview, Directory, DirectoryPreview, PrunePolicy};
#[doc(hidden)]
pub use expiry::{Decision, Schedules};

/// How long garbage packs are kept before deletion.
const GRACE: Duration = Duration::from_secs(24 * 3_600);

/// The result of a prune.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PruneReport {
    /// Backups that were forgotten.
    pub forgotten: Vec<BackupId>,
    /// Bytes of deleted packs.
    pub removed: u64,
    /// Bytes of packs that are pending deletion.
    pub waiting: u64,
    /// Other active runs, which delay deletion.
    pub at_work: Vec<String>,
}

/// The result of a dry run of a prune.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrunePreview {
    /// The directories that the policy applies to.
    pub directories: Vec<DirectoryPreview>,
    /// Stored bytes that no kept backup needs. A prune leaves those in packs that are at least half live.
    pub unneeded: u64,
}

/// Reports what [`prune`] would forget, without writing to the repository.
///
/// # Errors
/// As [`prune`].
pub async fn preview(
    repository: &Arc<Repository>,
    keep: Option<&PrunePolicy>,
) -> Result<PrunePreview> {
    let (decision, unneeded) = explain(repository, keep).await?;
    Ok(PrunePreview {
        directories: decision.directories,
        unneeded,
    })
}

/// Like [`preview`], with the reasons. Also returns the unneeded bytes.
#[doc(hidden)]
#[inline(never)]
pub fn explain<'a>(
    repository: &'a Arc<Repository>,
    keep: Option<&'a PrunePolicy>,
) -> BoxFuture<'a, Result<(Decision, u64)>> {
    Box::pin(async move {
        let decision = decide(repository, keep, None).await?;
        let expired: HashSet<BackupId> = decision.expired().into_iter().collect();
        let mut backups = repository.backups().await?;
        backups.retain(|backup| !expired.contains(&backup.id));
        let roots = roots(backups)?;
        let inventory = Inventory::load(repository).await?;
        let sweep = Sweep::mark(repository, inventory, HashSet::new(), &roots).await?;
        Ok((decision, sweep.unneeded()))
    })
}

/// Forgets the backups that `keep` does not select and deletes unreferenced data. With `now`, skips the one-day grace
/// period.
///
/// # Errors
/// Store errors. `ChecksumMismatch` if an unreadable backup may need any blob, in which case nothing is deleted.
/// `NotFound` if the selected directory has no backups.
pub async fn prune(
    repository: &Arc<Repository>,
    keep: Option<&PrunePolicy>,
    now: bool,
) -> Result<PruneReport> {
    Ok(prune_for(repository, keep, None, now).await?.0)
}

/// Like [`prune`], with the reasons. The rule of a `schedule` applies only to its own backups.
#[doc(hidden)]
#[inline(never)]
pub fn prune_for<'a>(
    repository: &'a Arc<Repository>,
    keep: Option<&'a PrunePolicy>,
    schedule: Option<&'a Schedules>,
    now: bool,
) -> BoxFuture<'a, Result<(PruneReport, Decision)>> {
    Box::pin(async move {
        let run = with_space(repository, || Run::begin(repository, Task::Prune)).await?;
        let report = collect(&run, keep, schedule, now).await;
        run.end().await;
        report
    })
}

/// Runs a small write that a prune cannot do without. If the store is full, deletes the index objects, which the prune
/// rebuilds from the packs, and tries again. It cannot rebuild them from archived packs.
async fn with_space<T, F: Future<Output = Result<T>>>(
    repository: &Arc<Repository>,
    write: impl Fn() -> F,
) -> Result<T> {
    match write().await {
        Err(error) if is_full(&error) && !repository.store.can_archive() => {}
        written => return written,
    }
    for object in repository.index_objects().await? {
        let name = format!("{INDEX}/{}", object.name);
        repository.store.remove(&name).await?;
    }
    write().await
}

async fn collect(
    run: &Run,
    keep: Option<&PrunePolicy>,
    schedule: Option<&Schedules>,
    now: bool,
) -> Result<(PruneReport, Decision)> {
    let repository = &run.repository;
    repair_configuration(repository).await?;
    let decision = match keep {
        Some(_) => decide(repository, keep, schedule).await?,
        None => Decision::default(),
    };
    let forgotten = decision.expired();
    if !forgotten.is_empty() {
        with_space(repository, || repository.forget(forgotten.clone())).await?;
    }
    let mut deleter = Deleter {
        repository: repository.clone(),
        retained: HashSet::new(),
        refusal: None,
    };
    let mut report = pass(run, now, &mut deleter).await?;
    if now && report.waiting > 0 && report.at_work.is_empty() {
        // The packs that were just listed may be deleted after one more pass.
        let before = report.removed;
        report = pass(run, now, &mut deleter).await?;
        report.removed += before;
    }
    if let Some(refusal) = deleter.refusal {
        let count = deleter.retained.len();
        tracing::warn!("{count} unneeded objects were not deleted; for example, {refusal}");
    }
    report.forgotten = forgotten;
    Ok((report, decision))
}

/// Rewrites a damaged or missing copy of the configuration from the intact one.
pub(crate) async fn repair_configuration(repository: &Repository) -> Result<()> {
    let mut good = None;
    let mut bad = Vec::new();
    for name in CONFIGURATIONS {
        match repository.store.get(name, None).await {
            Ok(bytes) if Configuration::parse(&bytes).is_ok() => good = Some(bytes),
            Err(error) if error.code != Code::NotFound && !is_damage(&error) => return Err(error),
            Ok(_) | Err(_) => bad.push(name),
        }
    }
    if let Some(good) = good {
        for name in bad {
            repository.store.put(name, vec![good.clone()]).await?;
        }
    }
    Ok(())
}

/// Deletes the garbage that is due and lists new garbage.
async fn pass(run: &Run, now: bool, deleter: &mut Deleter) -> Result<PruneReport> {
    let repository = &run.repository;
    // Rule 2 requires this order.
    let lists = repository.garbage().await?;
    let others = run.others().await?;
    let is_read = |list: &&GarbageList| others.iter().all(|other| other.read.contains(&list.name));
    let read: Vec<&GarbageList> = lists.iter().filter(is_read).collect();
    let forgotten = read.iter().flat_map(|list| list.backups());
    let forgotten = names(BACKUPS, forgotten);
    deleter.delete(forgotten).await?;
    let listed = lists.iter().flat_map(GarbageList::packs).copied().collect();
    let sweep = Sweep::begin(repository, listed).await?;

    // A run may need anything that was stored after it began.
    let since = others.iter().map(|other| other.since);
    let since = since.fold(run.since, Nanos::min);
    let mut garbage = sweep.garbage(since);
    let is_due = |list: &&&GarbageList| {
        now || list.packs().is_empty() || run.since.since(list.written) >= GRACE
    };
    let due: Vec<&GarbageList> = read.iter().filter(is_due).copied().collect();
    let mut going: HashSet<PackId> = due.iter().flat_map(|list| list.packs()).copied().collect();

    // Live blobs are copied to new packs before anything is listed or deleted.
    let mut archived = HashSet::new();
    let copied = match sweep.copy(&(&going | &garbage), &mut archived).await {
        // Deleting the packs that need no copy frees space for the copies of the next prune.
        Err(error) if is_full(&error) => {
            garbage.retain(|pack| !sweep.is_needed(pack));
            going.retain(|pack| !sweep.is_needed(pack));
            if garbage.is_empty() && going.is_empty() {
                return Err(error);
            }
            StoredPacks::default()
        }
        copied => copied?,
    };
    for packs in [&mut garbage, &mut going] {
        packs.retain(|pack| !archived.contains(pack) && !sweep.is_unknown(pack));
    }
    sweep.copy_trees(&(&going | &garbage)).await?;
    if !garbage.is_empty() {
        let name = format!("{GARBAGE}/{}", BackupId::new(Nanos::now()));
        let list = Garbage {
            backups: Vec::new(),
            packs: garbage.iter().copied().collect(),
        };
        with_space(repository, || {
            repository.write(&name, GARBAGE_VERSION, &list)
        })
        .await?;
    }
    sweep.write_lost().await?;
    let is_current = going.is_empty() && copied.count() == 0 && sweep.is_index_current();
    let is_written = is_current || replace_index(run, &sweep, &going, &copied, deleter).await?;
    deleter.delete(names(PACKS, &going)).await?;
    let mut deleted = going.clone();
    deleted.retain(|pack| !deleter.is_retained(PACKS, pack));
    // There may be space for the index now. Until then the old one names deleted packs, which slows the next backup.
    if !is_written && !deleted.is_empty() {
        replace_index(run, &sweep, &deleted, &copied, deleter).await?;
    }
    let leftovers = leftovers(repository, &sweep.inventory, &deleted, since).await?;
    deleter.delete(leftovers).await?;
    // A list is deleted last: until then no run relies on what it names.
    let mut done = Vec::new();
    for list in due {
        let is_retained = |backup| deleter.is_retained(BACKUPS, backup);
        // Earlier releases listed foreign objects too.
        let is_settled = |pack| deleted.contains(pack) || sweep.inventory.foreign.contains(pack);
        if list.packs().iter().all(is_settled) && !list.backups().iter().any(is_retained) {
            done.push(format!("{GARBAGE}/{}", list.name));
        }
    }
    deleter.delete(done).await?;

    let mut report = PruneReport::default();
    for pack in &sweep.inventory.packs {
        if deleted.contains(&pack.id) {
            report.removed += pack.len;
        } else if sweep.listed.contains(&pack.id) || garbage.contains(&pack.id) {
            report.waiting += pack.len;
        }
    }
    report.at_work = others.into_iter().map(|other| other.name).collect();
    Ok(report)
}

/// Writes new index objects and deletes the old ones. Returns false, and keeps the old ones, if there is no space.
async fn replace_index(
    run: &Run,
    sweep: &Sweep,
    going: &HashSet<PackId>,
    copied: &StoredPacks,
    deleter: &mut Deleter,
) -> Result<bool> {
    if !sweep.write_index(&run.id, going, copied).await? {
        return Ok(false);
    }
    let readable = sweep.inventory.indexes.iter().map(|object| &object.name);
    let mut old = names(INDEX, readable);
    for (name, _) in &sweep.inventory.damaged_indexes {
        old.push(format!("{INDEX}/{name}"));
    }
    deleter.delete(old).await?;
    Ok(true)
}

/// The damage records and tree copies of packs that no longer exist. A copy is stored before its pack, so one that was
/// stored after `since` stays.
async fn leftovers(
    repository: &Repository,
    inventory: &Inventory,
    deleted: &HashSet<PackId>,
    since: Nanos,
) -> Result<Vec<String>> {
    let mut leftovers = Vec::new();
    let mut existing = HashSet::new();
    for pack in &inventory.packs {
        existing.insert(pack.id);
        if pack.damage.is_some() && deleted.contains(&pack.id) {
            leftovers.push(format!("{DAMAGED}/{}", pack.id));
        }
    }
    for (id, copy) in &inventory.copies {
        let is_orphan = !existing.contains(id) && copy.modified < since;
        if deleted.contains(id) || is_orphan && has_pack_header(repository, TREES, *id).await? {
            leftovers.push(format!("{TREES}/{id}"));
        }
    }
    Ok(leftovers)
}

fn names(folder: &str, objects: impl IntoIterator<Item = impl Display>) -> Vec<String> {
    let objects = objects.into_iter();
    objects.map(|name| format!("{folder}/{name}")).collect()
}

/// Deletes objects, and remembers those that the store refuses to delete.
struct Deleter {
    repository: Arc<Repository>,
    retained: HashSet<String>,
    /// The first refusal.
    refusal: Option<Error>,
}

impl Deleter {
    async fn delete(&mut self, names: Vec<String>) -> Result<()> {
        let repository = &self.repository;
        let refused = each(names, AT_ONCE, |name| {
            let repository = repository.clone();
            async move {
                match repository.store.remove(&name).await {
                    Err(error) if is_retained(&error) => Ok(Some((name, error))),
                    removed => removed.map(|()| None),
                }
            }
        });
        let refused = refused.await?;
        for (name, error) in refused.into_iter().flatten() {
            self.retained.insert(name);
            self.refusal.get_or_insert(error);
        }
        Ok(())
    }

    fn is_retained(&self, folder: &str, name: &impl Display) -> bool {
        self.retained.contains(&format!("{folder}/{name}"))
    }
}
