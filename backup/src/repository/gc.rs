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
//! just forgotten. A reader of any other backup reloads the index when a pack disappears ([`Blobs::load`]).
//!
//! # Damage
//! A damaged pack is garbage: the collector checks it once more and copies the readable blobs. It records the lost
//! blobs, so that the next backup checks all files rather than only the changed ones, and stores again the data that
//! the cluster still has.

use super::blobs::Blobs;
use super::catalogue::{Catalogue, Index, Indexed, Pack, examine, write_index, write_lost};
use super::reachability::Reachability;
use super::run::{GarbageList, Run};
use super::writer::{Kind, Writer};
use super::{
    AT_ONCE, BACKUPS, CONFIGURATIONS, DAMAGED, GARBAGE, INDEX, PACKS, Repository, each, is_damage,
    is_full,
};
use crate::format::configuration::Configuration;
use crate::format::ids::{BackupId, BlobId, PackId};
use crate::format::running::{GARBAGE_VERSION, Garbage, Task};
use quarry_client::escaped;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ClusterId, Version};
use quarry_common::retention::Retention;
use quarry_common::time::Nanos;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

/// How long garbage packs are kept before deletion.
const GRACE: Duration = Duration::from_secs(24 * 3_600);

/// If two clocks differ by more than this, one of them is wrong.
const AHEAD: Duration = Duration::from_secs(3_600);

/// Versions that advance this many times slower than the wall clock count as stalled. Stalled versions advance by one
/// microsecond per mutation.
const STILL: i64 = 50;

/// A pack is repacked if less than `1 / NEEDED_PART` of it is live.
const NEEDED_PART: u64 = 2;

/// Packs shorter than this are merged when there are more than `SHORT_MAX` of them.
const SHORT_LEN: u64 = if cfg!(test) { 16 << 10 } else { 8 << 20 };
const SHORT_MAX: usize = 32;

/// More indexes are merged.
const INDEXES_MAX: usize = 64;

/// Maximum number of packs or blobs in one list. The rest go into the next list.
const LISTED_MAX: usize = 100_000;

/// Selects the backups that a prune keeps.
#[derive(Clone, Debug)]
pub struct PrunePolicy {
    /// The retention rule, applied to each directory separately.
    pub retention: Retention,
    /// If set, only backups of this directory may be forgotten.
    pub only: Option<Directory>,
}

/// Identifies the directory that was last backed up from a path.
#[derive(Clone, Debug)]
pub struct Directory {
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its path in that cluster.
    pub path: Vec<u8>,
}

/// The timestamps of a backup. Sorts by snapshot version, which does not depend on any clock.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BackupTime {
    /// Its snapshot.
    of: Version,
    id: BackupId,
    /// The start time, by the clock of the machine that made the backup.
    begun: Nanos,
}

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

/// Forgets the backups that `keep` does not select and deletes unreferenced data. With `now`, skips the one-day grace
/// period.
///
/// # Errors
/// Those of the store; `ChecksumMismatch` if a backup cannot be read that may need anything: then nothing is removed. `NotFound` if
/// there are no backups of the one directory that is meant.
pub async fn prune(
    repository: &Arc<Repository>,
    keep: Option<&PrunePolicy>,
    now: bool,
) -> Result<PruneReport> {
    let run = Run::begin(repository, Task::Prune).await?;
    let report = collect(&run, keep, now).await;
    run.end().await;
    report
}

async fn collect(run: &Run, keep: Option<&PrunePolicy>, now: bool) -> Result<PruneReport> {
    let repository = &run.repository;
    repair_configuration(repository).await?;
    let mut forgotten = Vec::new();
    if let Some(keep) = keep {
        forgotten = not_kept(repository, keep).await?;
        if !forgotten.is_empty() {
            repository.forget(forgotten.clone()).await?;
        }
    }
    let mut report = pass(run, now).await?;
    if now && report.waiting > 0 && report.at_work.is_empty() {
        // What was listed just now may go when everything has been looked at once more.
        let before = report.removed;
        report = pass(run, now).await?;
        report.removed += before;
    }
    report.forgotten = forgotten;
    Ok(report)
}

/// Rewrites a damaged or missing copy of the configuration from the intact one.
async fn repair_configuration(repository: &Repository) -> Result<()> {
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

/// Backups that are not to be kept. Each directory of each cluster has its own.
async fn not_kept(repository: &Arc<Repository>, keep: &PrunePolicy) -> Result<Vec<BackupId>> {
    let now = Nanos::now();
    let mut groups: BTreeMap<_, Vec<BackupTime>> = BTreeMap::new();
    let mut only = None;
    for listed in repository.backups().await? {
        // Else nothing could be removed, and others would be forgotten for nothing.
        let manifest = listed
            .manifest
            .map_err(|error| unreadable_backup(error, &listed.id))?;
        // Whatever its path was.
        let of = (manifest.cluster, manifest.root.inode);
        let is_meant =
            |dir: &Directory| dir.cluster == manifest.cluster && dir.path == manifest.path;
        if keep.only.as_ref().is_some_and(is_meant) {
            only = only.max(Some((manifest.snapshot.at, of)));
        }
        groups.entry(of).or_default().push(BackupTime {
            of: manifest.snapshot.at,
            id: listed.id,
            begun: manifest.begun,
        });
    }
    if let (Some(dir), None) = (&keep.only, only) {
        let text = format!("there are no backups of {}", escaped(&dir.path));
        return Err(Error::new(Code::NotFound, text));
    }
    groups.retain(|of, _| only.is_none_or(|(_, only)| only == *of));
    let mut not_kept = Vec::new();
    for mut group in groups.into_values() {
        group.sort_unstable();
        let times = times(&group, now);
        let kept = keep.retention.kept(&times);
        // Stays whatever any clock said.
        let newest = group.last().map(|newest| &newest.id);
        let ids = times.into_iter().map(|(id, _)| id);
        not_kept.extend(ids.filter(|id| !kept.contains(id) && newest != Some(id)));
    }
    Ok(not_kept)
}

/// The times of a directory's backups, in order. Backups whose time is unreliable are left out, so they are kept.
fn times(group: &[BackupTime], now: Nanos) -> Vec<(BackupId, Nanos)> {
    let is_ahead = |one: Nanos, other: Nanos| {
        let ahead = one.0.saturating_sub(other.0);
        ahead > AHEAD.as_nanos() as i64
    };
    // Versions never go back: since the cluster's clock was far ahead all snapshots are of one moment, until that has come.
    let stood_still = |(old, new): (&BackupTime, &BackupTime)| {
        let versions = new.of.time().0.saturating_sub(old.of.time().0);
        let clock = new.begun.0.saturating_sub(old.begun.0);
        is_ahead(new.of.time(), new.begun) && (1..clock / STILL).contains(&versions)
    };
    let stood_still = group.iter().zip(group.iter().skip(1)).any(stood_still);
    let times = group.iter().map(|made| {
        let at = match stood_still {
            // Only the backups tell when they were taken.
            true => made.of.time().min(made.begun),
            // Older ones may be backed up late, and several at once; and who makes backups may have a wrong clock.
            false => made.of.time(),
        };
        (made.id.clone(), at)
    });
    // One that is ahead was made when both clocks were wrong, or this one is.
    times.filter(|(_, at)| !is_ahead(*at, now)).collect()
}

/// Deletes the garbage that is due and lists new garbage.
async fn pass(run: &Run, now: bool) -> Result<PruneReport> {
    let repository = &run.repository;
    // The order of these is rule 2.
    let lists = repository.garbage().await?;
    let others = run.others().await?;
    let is_read = |list: &&GarbageList| others.iter().all(|other| other.read.contains(&list.name));
    let read: Vec<&GarbageList> = lists.iter().filter(is_read).collect();
    for backup in read.iter().flat_map(|list| list.backups()) {
        let name = format!("{BACKUPS}/{backup}");
        repository.store.remove(&name).await?;
    }
    let listed = lists.iter().flat_map(GarbageList::packs).copied().collect();
    let sweep = Sweep::begin(repository, listed).await?;

    // What came since somebody began may be needed when they are done.
    let since = others.iter().map(|other| other.since).chain([run.since]);
    let mut garbage = sweep.garbage(since.min().unwrap_or(run.since));
    let is_due = |list: &&&GarbageList| {
        let age = run.since.0.saturating_sub(list.written.0);
        now || list.packs().is_empty() || age >= GRACE.as_nanos() as i64
    };
    let due: Vec<&GarbageList> = read.iter().filter(is_due).copied().collect();
    let mut going: HashSet<PackId> = due.iter().flat_map(|list| list.packs()).copied().collect();

    // What is needed of them is in others before anything else happens.
    let copied = sweep
        .copy(|pack| going.contains(&pack) || garbage.contains(&pack))
        .await;
    let copied = match copied {
        // What goes without a copy frees space for the copies of the next prune.
        Err(error) if is_full(&error) => {
            let needed = sweep.needed_packs();
            garbage.retain(|pack| !needed.contains(pack));
            going.retain(|pack| !needed.contains(pack));
            if garbage.is_empty() && going.is_empty() {
                return Err(error);
            }
            Vec::new()
        }
        copied => copied?,
    };
    if !garbage.is_empty() {
        let name = format!("{GARBAGE}/{}", BackupId::new(Nanos::now()));
        let list = Garbage {
            backups: Vec::new(),
            packs: garbage.iter().copied().collect(),
        };
        repository.write(&name, GARBAGE_VERSION, &list).await?;
    }
    sweep.write_lost().await?;
    let is_written = sweep.write_index(&run.id, &going, &copied).await?;
    let packs = going.iter().map(|pack| format!("{PACKS}/{pack}"));
    remove(repository, packs.collect()).await?;
    // There may be space for it now. Until it is there, the old one names packs that have gone: that costs the next backup time.
    if !is_written && !going.is_empty() {
        sweep.write_index(&run.id, &going, &copied).await?;
    }
    let there = sweep.catalogue.packs.iter();
    let damaged = there.filter(|pack| pack.damage.is_some() && going.contains(&pack.id));
    let marks = damaged.map(|pack| format!("{DAMAGED}/{}", pack.id));
    remove(repository, marks.collect()).await?;
    // A list goes last: until then nobody relies on what it names.
    let is_done = |list: &&&GarbageList| list.packs().iter().all(|pack| going.contains(pack));
    let done = due.iter().filter(is_done);
    let done = done.map(|list| format!("{GARBAGE}/{}", list.name));
    remove(repository, done.collect()).await?;

    let len = |is_meant: &dyn Fn(&PackId) -> bool| -> u64 {
        let packs = sweep.catalogue.packs.iter();
        packs
            .filter(|pack| is_meant(&pack.id))
            .map(|pack| pack.len)
            .sum()
    };
    Ok(PruneReport {
        forgotten: Vec::new(),
        removed: len(&|pack| going.contains(pack)),
        waiting: len(&|pack| {
            !going.contains(pack) && (sweep.listed.contains(pack) || garbage.contains(pack))
        }),
        at_work: others.into_iter().map(|other| other.name).collect(),
    })
}

async fn remove(repository: &Arc<Repository>, names: Vec<String>) -> Result<()> {
    let removed = each(names, AT_ONCE, |name| {
        let repository = repository.clone();
        async move { repository.store.remove(&name).await }
    });
    removed.await.map(drop)
}

/// The state of one collection pass: the existing packs and the live blobs.
struct Sweep {
    repository: Arc<Repository>,
    catalogue: Catalogue,
    /// Packs that are in a list of garbage.
    listed: HashSet<PackId>,
    index: Arc<Index>,
    needed: HashMap<BlobId, Kind>,
}

impl Sweep {
    async fn begin(repository: &Arc<Repository>, listed: HashSet<PackId>) -> Result<Sweep> {
        let mut roots = Vec::new();
        for id in repository.all_ids().await? {
            match repository.manifest(&id).await {
                Ok(manifest) => roots.push((id, manifest.root)),
                // Another prune has removed it.
                Err(error) if error.code == Code::NotFound => {}
                Err(error) => return Err(unreadable_backup(error, &id)),
            }
        }
        let mut catalogue = Catalogue::load(repository).await?;
        // What could not be read once may be readable now. When its pack goes it is lost.
        for pack in &mut catalogue.packs {
            if pack.damage.is_some() {
                *pack = examine(repository, pack.clone()).await?;
            }
        }
        let index = Arc::new(catalogue.index(&listed));
        let blobs = Blobs::new(repository.clone(), index.clone());
        let mut reachability = Reachability::default();
        for (id, root) in &roots {
            let lost = reachability.add(&blobs, root).await?;
            if lost.unknown > 0 {
                let text = format!(
                    "{} of its directories and large files cannot be read",
                    lost.unknown
                );
                return Err(unreadable_backup(
                    Error::new(Code::ChecksumMismatch, text),
                    id,
                ));
            }
        }
        Ok(Sweep {
            repository: repository.clone(),
            catalogue,
            listed,
            index,
            needed: reachability.blobs,
        })
    }

    /// Whether a blob is needed of this pack, of all that have it.
    fn is_needed_of(&self, pack: &Pack, blob: &BlobId) -> bool {
        let is_home = || {
            self.index
                .find(blob)
                .is_some_and(|(home, _)| home == pack.id)
        };
        self.needed.contains_key(blob) && is_home()
    }

    /// Packs of which something is needed.
    fn needed_packs(&self) -> HashSet<PackId> {
        let homes = self.needed.keys().filter_map(|blob| self.index.find(blob));
        homes.map(|(home, _)| home).collect()
    }

    /// Packs in no list that were stored before `since`, of which nothing is needed, or so little that it is better elsewhere; and
    /// damaged ones.
    fn garbage(&self, since: Nanos) -> HashSet<PackId> {
        let is_settled = |pack: &&Pack| pack.stored < since && !self.listed.contains(&pack.id);
        let settled: Vec<&Pack> = self.catalogue.packs.iter().filter(is_settled).collect();
        let short = settled.iter().filter(|pack| pack.len < SHORT_LEN).count();
        let is_garbage = |pack: &&&Pack| {
            let (mut len, mut needed_len) = (0, 0);
            for slot in &pack.slots {
                len += u64::from(slot.stored_len);
                if self.is_needed_of(pack, &slot.id) {
                    needed_len += u64::from(slot.stored_len);
                }
            }
            pack.damage.is_some()
                || needed_len * NEEDED_PART < len
                || pack.len < SHORT_LEN && short > SHORT_MAX
        };
        let garbage = settled.iter().filter(is_garbage).take(LISTED_MAX);
        garbage.map(|pack| pack.id).collect()
    }

    /// Copies the live blobs of the selected packs into new packs, and returns those.
    async fn copy(&self, is_meant: impl Fn(PackId) -> bool) -> Result<Vec<Indexed>> {
        let blobs = Blobs::new(self.repository.clone(), self.index.clone());
        let writer = Writer::new(self.repository.clone(), Arc::default());
        for pack in self.catalogue.packs.iter().filter(|pack| is_meant(pack.id)) {
            for slot in &pack.slots {
                let Some(kind) = self.needed.get(&slot.id) else {
                    continue;
                };
                if !self.is_needed_of(pack, &slot.id) {
                    continue;
                }
                match blobs.read(&slot.id).await {
                    Ok(bytes) => drop(writer.store(*kind, bytes).await?),
                    Err(error) if is_damage(&error) => {
                        return Err(self.found_damaged(pack, error).await?);
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        writer.finish_without_index().await
    }

    /// Records the damage to a pack and returns the error that aborts this prune. The next prune skips the damaged
    /// blobs.
    async fn found_damaged(&self, pack: &Pack, error: Error) -> Result<Error> {
        let examined = examine(&self.repository, pack.clone()).await?;
        if examined.damage.is_none() {
            let text = format!(
                "{PACKS}/{} was removed by another prune, or was temporarily unreadable: run the prune again",
                pack.id
            );
            return Ok(Error::new(Code::Busy, text));
        }
        let text = format!(
            "{}: nothing was removed; run the prune again, which skips the damaged data; the next backup stores it \
             again if the cluster still has it",
            error.text
        );
        Ok(Error::new(error.code, text))
    }

    /// Records the live blobs that are lost, so that the next backup checks every file.
    async fn write_lost(&self) -> Result<()> {
        let lost = self.needed.keys().filter(|blob| !self.index.has(blob));
        let lost: Vec<BlobId> = lost.take(LISTED_MAX).copied().collect();
        if lost.is_empty() && self.catalogue.lost.is_empty() {
            return Ok(());
        }
        write_lost(&self.repository, &lost).await
    }

    /// Writes down anew where everything is, if much has changed. False if there is no space for that: then the old index stays.
    async fn write_index(
        &self,
        run: &BackupId,
        going: &HashSet<PackId>,
        copied: &[Indexed],
    ) -> Result<bool> {
        let Catalogue {
            packs,
            missing,
            indexes,
            damaged_indexes,
            ..
        } = &self.catalogue;
        let is_unchanged = going.is_empty() && copied.is_empty() && missing.is_empty();
        if is_unchanged && damaged_indexes.is_empty() && indexes.len() <= INDEXES_MAX {
            return Ok(true);
        }
        // What is in one without a list is not known.
        let stays = |pack: &&Pack| !going.contains(&pack.id) && !pack.slots.is_empty();
        let staying = packs.iter().filter(stays);
        let staying = staying.map(|pack| Indexed {
            id: pack.id,
            len: pack.len,
            slots: pack.slots.clone(),
        });
        let all = staying.chain(copied.iter().cloned()).collect();
        match write_index(&self.repository, run, all).await {
            Err(error) if is_full(&error) => {
                tracing::info!("not enough space to write a new index: {error}");
                return Ok(false);
            }
            written => written?,
        }
        let damaged = damaged_indexes.iter().map(|(name, _)| name);
        let old = indexes.iter().chain(damaged);
        let old = old.map(|name| format!("{INDEX}/{name}"));
        remove(&self.repository, old.collect()).await?;
        Ok(true)
    }
}

fn unreadable_backup(error: Error, backup: &BackupId) -> Error {
    let text = format!(
        "nothing was removed because backup {backup} cannot be read and the data it needs is unknown: run 'quarry \
         backup verify' for details, or 'quarry backup forget' to drop it ({error})"
    );
    Error::new(error.code, text)
}
