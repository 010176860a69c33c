//! Applies a retention rule to the backups of a repository.
//!
//! A worse backup never displaces a better one: a backup is kept if the rule selects it among the backups of its
//! [`Series`] that are at least as good. So the rule counts only whole backups for a whole one, and the others expire too.

use super::sweep::unreadable_backup;
use crate::format::ids::BackupId;
use crate::repository::series::{Backup, Series, by_age, readable};
use crate::repository::{ListedBackup, Repository, damage};
use quarry_client::escaped;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ClusterId, Version};
use quarry_common::retention::Retention;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::backups::{Origin, scheduled_time};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

/// If two clocks differ by more than this, one of them is wrong.
const AHEAD: Duration = Duration::from_secs(3_600);

/// Versions that advance this many times slower than the wall clock count as stalled. Stalled versions advance by one
/// microsecond per mutation.
const STILL: i64 = 50;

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
    /// The directory's cluster.
    pub cluster: ClusterId,
    /// The directory's path in its cluster.
    pub path: Vec<u8>,
}

/// The backups of one directory, and what a prune does with them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryPreview {
    /// The directory's path in its newest backup.
    pub path: Vec<u8>,
    /// The directory's backups, oldest first.
    pub backups: Vec<BackupPreview>,
}

/// A prune's decision for one backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupPreview {
    /// The backup.
    pub id: BackupId,
    /// The time by which the rule judges it. `None` if that is unreliable, in which case the backup is kept.
    pub time: Option<Nanos>,
    /// Whether it is kept.
    pub kept: bool,
}

/// The backups that are kept, each with the reasons.
type Reasons = BTreeMap<BackupId, Vec<&'static str>>;

/// The retention decision for each backup, with its reasons.
#[derive(Clone, Debug, Default)]
pub struct Decision {
    /// The directories that the policy applies to.
    pub directories: Vec<DirectoryPreview>,
    /// The backups that are kept.
    pub reasons: Reasons,
    /// The number of backups that stay although newer ones fill the rule, by directory and reason.
    pub surplus: BTreeMap<(Vec<u8>, &'static str), u64>,
    /// The backups that stay although the repository has lost data that they need, oldest first.
    pub damaged: Vec<BackupId>,
}

/// How much of its snapshot a backup can restore, from the worst to the best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Grade {
    Empty,
    Damaged,
    Incomplete,
    Whole,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Quality<'a> {
    grade: Grade,
    patterns: Vec<&'a [u8]>,
    is_regular: bool,
}

impl Quality<'_> {
    fn of<'a>((id, manifest): &'a Backup, damaged: &BTreeSet<BackupId>) -> Quality<'a> {
        let notes = manifest.notes().unwrap_or_default();
        let grade = if notes.excludes_all {
            Grade::Empty
        } else if damaged.contains(id) {
            Grade::Damaged
        } else if manifest.is_whole() {
            Grade::Whole
        } else {
            Grade::Incomplete
        };
        let is_regular = notes.origin.is_none_or(|origin| !origin.is_extra);
        Quality {
            grade,
            patterns: manifest.patterns().collect(),
            is_regular,
        }
    }

    fn may_displace(&self, other: &Quality<'_>) -> bool {
        let covers = self.patterns.is_empty() || self.patterns == other.patterns;
        other.grade == Grade::Empty
            || covers && self.grade >= other.grade && self.is_regular >= other.is_regular
    }
}

/// The schedules of a directory, one of which prunes its backups.
#[derive(Clone, Debug)]
pub struct Schedules {
    /// The schedule that prunes.
    pub own: Origin,
    /// The present rule of each schedule, by its number.
    pub rules: HashMap<Version, Option<String>>,
}

/// The backups that the rule of a schedule applies to: its own, and those of schedules whose rule is the same. A removed
/// schedule has the rule of its last backup. `backups` is ordered oldest first.
fn governed(schedules: &Schedules, backups: &[Backup]) -> HashSet<BackupId> {
    let schedule = &schedules.own;
    let origins = backups.iter().filter_map(|(_, one)| one.notes()?.origin);
    let mut rules: HashMap<_, _> = origins.map(|origin| (origin.number, origin.keep)).collect();
    rules.extend(schedules.rules.clone());
    // One rule has several spellings.
    let canonical = |rule: &Option<String>| {
        let text = rule.as_ref()?;
        Some((text.parse()).map_or_else(|_| text.clone(), |rule: Retention| rule.to_string()))
    };
    let is_governed = |(_, manifest): &&Backup| match manifest.notes() {
        Some(notes) => notes.origin.is_some_and(|own| {
            own.number == schedule.number
                || canonical(&rules[&own.number]) == canonical(&schedule.keep)
        }),
        // Earlier releases did not record the schedule. Its number is the version at which it was added.
        None => {
            scheduled_time(&manifest.snapshot.name).is_some()
                && manifest.snapshot.at > schedule.number
        }
    };
    backups
        .iter()
        .filter(is_governed)
        .map(|(id, _)| id.clone())
        .collect()
}

/// Decides which backups to keep, for each directory that `keep` applies to. Without `keep`, all are kept.
pub(super) async fn decide(
    repository: &Arc<Repository>,
    keep: Option<&PrunePolicy>,
    schedule: Option<&Schedules>,
) -> Result<Decision> {
    let listed = repository.backups().await?;
    let damaged = damage::assess(repository, &listed).await?.backups;
    decide_among(&listed, &damaged, keep, schedule)
}

/// Like [`decide`], for backups that have been read, of which the `damaged` ones need lost data.
pub(crate) fn decide_among(
    listed: &[ListedBackup],
    damaged: &BTreeSet<BackupId>,
    keep: Option<&PrunePolicy>,
    schedule: Option<&Schedules>,
) -> Result<Decision> {
    // No data can be deleted while a manifest is unreadable, so forgetting other backups would gain nothing.
    for backup in listed {
        if let Err(error) = &backup.manifest {
            return Err(unreadable_backup(error.clone(), &backup.id));
        }
    }
    let backups = readable(listed);
    let rule = keep.map(|keep| &keep.retention);
    let now = Nanos::now();
    let governed = schedule.map(|schedule| governed(schedule, &backups));
    let released = kept_by_earlier_releases(&backups, keep, now);
    let is_governed = |(id, _): &&Backup| governed.as_ref().is_none_or(|ids| ids.contains(id));
    let only = keep.and_then(|keep| keep.only.as_ref());
    let is_selected = |series: &&Series| {
        only.is_none_or(|dir| {
            series.newest().1.cluster == dir.cluster && series.has_path(&dir.path)
        })
    };
    let all = Series::all(backups);
    if let Some(dir) = only.filter(|_| !all.iter().any(|series| is_selected(&series))) {
        let text = format!("there are no backups of {}", escaped(&dir.path));
        return Err(Error::new(Code::NotFound, text));
    }
    let mut moved = Reasons::new();
    for (series, mut backups) in moved_directories(&all) {
        // A schedule governs only the backups of schedules that have its rule.
        let rule = rule.filter(|_| schedule.is_some() || is_selected(&series));
        let times = times(&backups, now);
        backups.retain(is_governed);
        let mut kept = select_by_quality(rule, &backups, &times, damaged);
        backups.retain(|(_, manifest)| manifest.path != series.newest().1.path);
        moved.extend(backups.iter().filter_map(|(id, _)| kept.remove_entry(id)));
    }
    let mut decision = Decision::default();
    for series in all.iter().rev().filter(is_selected) {
        let path = &series.newest().1.path;
        let mut backups: Vec<&Backup> = series.backups().iter().collect();
        let times = times(&backups, now);
        backups.retain(is_governed);
        let mut kept = select(rule, backups.iter().copied(), &times);
        let better = select_by_quality(rule, &backups, &times, damaged);
        let inherited = last_of_earlier_clusters(series, damaged);
        let exceptions = [
            (&better, "newer backups may lack files"),
            (&inherited, "the last from its cluster"),
            (&moved, "its directory has moved"),
            (&released, "made before release 0.5.0"),
        ];
        for (selected, why) in exceptions {
            for (id, _) in &backups {
                if let Some(reasons) = selected.get(id).filter(|_| !kept.contains_key(id)) {
                    kept.insert(id.clone(), [&reasons[..], &[why]].concat());
                    *decision.surplus.entry((path.clone(), why)).or_default() += 1;
                }
            }
        }
        let previews = backups.iter().map(|(id, _)| BackupPreview {
            id: id.clone(),
            time: times.get(id).copied(),
            kept: kept.contains_key(id),
        });
        decision.directories.push(DirectoryPreview {
            path: path.clone(),
            backups: previews.collect(),
        });
        decision.reasons.extend(kept);
    }
    let expired = BTreeSet::from_iter(decision.expired());
    decision.damaged = damaged.difference(&expired).cloned().collect();
    Ok(decision)
}

/// Applies a rule to backups that are ordered oldest first.
fn select<'a>(
    rule: Option<&Retention>,
    backups: impl Iterator<Item = &'a Backup>,
    times: &HashMap<BackupId, Nanos>,
) -> Reasons {
    let ids: Vec<&BackupId> = backups.map(|(id, _)| id).collect();
    let dated: Vec<_> = ids
        .iter()
        .filter_map(|&id| Some((id.clone(), *times.get(id)?)))
        .collect();
    // A rule with an unknown time zone keeps all.
    let Some(mut kept) = rule.and_then(|rule| rule.reasons(&dated).ok()) else {
        return ids
            .into_iter()
            .map(|id| (id.clone(), vec!["no rule"]))
            .collect();
    };
    for &id in ids.iter().filter(|id| !times.contains_key(id)) {
        kept.insert(id.clone(), vec!["time in the future"]);
    }
    // The newest backup is kept regardless of any clock.
    if let Some(&newest) = ids.last() {
        kept.entry(newest.clone()).or_insert(vec!["newest"]);
    }
    kept
}

/// Applies a rule to each backup among those that may displace it.
fn select_by_quality(
    rule: Option<&Retention>,
    backups: &[&Backup],
    times: &HashMap<BackupId, Nanos>,
    damaged: &BTreeSet<BackupId>,
) -> Reasons {
    let qualities: HashMap<_, _> = backups
        .iter()
        .map(|backup| (&backup.0, Quality::of(backup, damaged)))
        .collect();
    let mut kept = Reasons::new();
    for quality in BTreeSet::from_iter(qualities.values()) {
        let rivals = backups
            .iter()
            .copied()
            .filter(|(id, _)| qualities[id].may_displace(quality));
        kept.extend(
            select(rule, rivals, times)
                .into_iter()
                .filter(|(id, _)| qualities[id] == *quality),
        );
    }
    kept
}

/// The backups of releases before 0.5.0 that those would keep. They applied a rule to each inode, whatever its path, or
/// only to the inode that was last backed up from the policy's path. `backups` is ordered oldest first.
fn kept_by_earlier_releases(backups: &[Backup], keep: Option<&PrunePolicy>, now: Nanos) -> Reasons {
    let only = keep.and_then(|keep| keep.only.as_ref()).and_then(|dir| {
        let has_path = |(_, one): &&Backup| one.cluster == dir.cluster && one.path == dir.path;
        let (_, newest) = backups.iter().rfind(has_path)?;
        Some(newest.root.inode)
    });
    let mut groups: HashMap<_, Vec<&Backup>> = HashMap::new();
    for backup in backups {
        groups
            .entry((backup.1.cluster, backup.1.root.inode))
            .or_default()
            .push(backup);
    }
    let mut kept = Reasons::new();
    for ((_, inode), group) in groups {
        let rule = keep
            .filter(|_| only.is_none_or(|only| only == inode))
            .map(|keep| &keep.retention);
        let mut selected = select(rule, group.iter().copied(), &times(&group, now));
        let earlier = group
            .iter()
            .filter(|(_, manifest)| manifest.notes().is_none());
        kept.extend(earlier.filter_map(|(id, _)| selected.remove_entry(id)));
    }
    kept
}

/// The series whose present directory has also been backed up at another path, each with all backups of that directory,
/// oldest first.
fn moved_directories(all: &[Series]) -> Vec<(&Series, Vec<&Backup>)> {
    let directory = |(_, manifest): &Backup| (manifest.cluster, manifest.root.inode);
    let mut groups: HashMap<_, Vec<&Backup>> = HashMap::new();
    for backup in all.iter().flat_map(Series::backups) {
        groups.entry(directory(backup)).or_default().push(backup);
    }
    let mut moved = Vec::new();
    for series in all {
        let newest = series.newest();
        let mut group = groups[&directory(newest)].clone();
        if group.iter().any(|(_, one)| one.path != newest.1.path) {
            group.sort_by(|one, other| by_age(one, other));
            moved.push((series, group));
        }
    }
    moved
}

/// The newest whole backup from each cluster that a series has left. Its files may not have reached the next cluster.
fn last_of_earlier_clusters(series: &Series, damaged: &BTreeSet<BackupId>) -> Reasons {
    let mut last = HashMap::new();
    for backup in series.backups() {
        let rank = (Quality::of(backup, damaged).grade, &backup.0);
        let best = last.entry(backup.1.cluster).or_insert(rank);
        if rank.0 >= best.0 {
            *best = rank;
        }
    }
    last.remove(&series.newest().1.cluster);
    let ids = last.into_values().map(|(_, id)| id.clone());
    ids.map(|id| (id, Vec::new())).collect()
}

impl Decision {
    /// The backups that are not kept.
    pub(crate) fn expired(&self) -> Vec<BackupId> {
        let backups = self
            .directories
            .iter()
            .flat_map(|directory| &directory.backups);
        backups
            .filter(|backup| !backup.kept)
            .map(|backup| backup.id.clone())
            .collect()
    }
}

/// The times of backups that are ordered oldest first. Those whose time is unreliable are left out, so they are kept.
fn times(group: &[&Backup], now: Nanos) -> HashMap<BackupId, Nanos> {
    let is_ahead = |one: Nanos, other: Nanos| one.since(other) > AHEAD;
    // Versions never go back, so after the cluster's clock was far ahead, they stall until the time has caught up.
    let stood_still = |((_, old), (_, new)): (&&Backup, &&Backup)| {
        let versions = new
            .snapshot
            .at
            .time()
            .0
            .saturating_sub(old.snapshot.at.time().0);
        let clock = new.begun.0.saturating_sub(old.begun.0);
        is_ahead(new.snapshot.at.time(), new.begun) && (1..clock / STILL).contains(&versions)
    };
    let stood_still = group.iter().zip(group.iter().skip(1)).any(stood_still);
    let times = group.iter().map(|(id, made)| {
        let at = if stood_still {
            // Only the start times of the backups differ.
            made.snapshot.at.time().min(made.begun)
        } else {
            // A snapshot may be backed up late, and the machine that does so may have a wrong clock.
            made.snapshot.at.time()
        };
        (id.clone(), at)
    });
    // A time in the future means that both clocks were wrong then, or that this clock is wrong now.
    times.filter(|(_, at)| !is_ahead(*at, now)).collect()
}
