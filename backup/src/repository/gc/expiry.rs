//! Applies a retention rule to the backups of a repository.

use super::sweep::unreadable_backup;
use crate::format::ids::BackupId;
use crate::repository::Repository;
use quarry_client::escaped;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ClusterId, Version};
use quarry_common::retention::Retention;
use quarry_common::time::Nanos;
use std::collections::{BTreeMap, HashMap};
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
    path: Vec<u8>,
}

/// The backups of one directory, and what a prune does with them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryPreview {
    /// The directory's path in its newest backup.
    pub path: Vec<u8>,
    /// Its backups, oldest first.
    pub backups: Vec<BackupPreview>,
}

/// What a prune does with one backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupPreview {
    /// The backup.
    pub id: BackupId,
    /// The time by which the rule judges it. `None` if that is unreliable, in which case the backup is kept.
    pub time: Option<Nanos>,
    /// Whether it is kept.
    pub kept: bool,
}

/// Decides which backups to keep, for each directory that `keep` applies to. Without `keep`, all are kept.
pub(super) async fn decide(
    repository: &Arc<Repository>,
    keep: Option<&PrunePolicy>,
) -> Result<Vec<DirectoryPreview>> {
    let now = Nanos::now();
    let selected = keep.and_then(|keep| keep.only.as_ref());
    let mut groups: BTreeMap<_, Vec<BackupTime>> = BTreeMap::new();
    let mut only = None;
    for listed in repository.backups().await? {
        // No data can be deleted while a manifest is unreadable, so forgetting other backups would gain nothing.
        let manifest = listed
            .manifest
            .map_err(|error| unreadable_backup(error, &listed.id))?;
        // A directory keeps its identity when it is renamed.
        let of = (manifest.cluster, manifest.root.inode);
        if selected.is_some_and(|dir| dir.cluster == manifest.cluster && dir.path == manifest.path)
        {
            only = only.max(Some((manifest.snapshot.at, of)));
        }
        groups.entry(of).or_default().push(BackupTime {
            of: manifest.snapshot.at,
            id: listed.id,
            begun: manifest.begun,
            path: manifest.path,
        });
    }
    if let (Some(dir), None) = (selected, only) {
        let text = format!("there are no backups of {}", escaped(&dir.path));
        return Err(Error::new(Code::NotFound, text));
    }
    groups.retain(|of, _| only.is_none_or(|(_, only)| only == *of));
    let mut directories = Vec::new();
    for mut group in groups.into_values() {
        group.sort_unstable();
        let Some(newest) = group.last() else {
            continue;
        };
        let times = times(&group, now);
        let kept = keep.map(|keep| keep.retention.kept(&times));
        let time_of: HashMap<&BackupId, Nanos> = times.iter().map(|(id, at)| (id, *at)).collect();
        let backups = group.iter().map(|backup| {
            let time = time_of.get(&backup.id).copied();
            let is_selected = kept.as_ref().is_none_or(|kept| kept.contains(&backup.id));
            BackupPreview {
                id: backup.id.clone(),
                time,
                // The newest stays whatever any clock said.
                kept: is_selected || time.is_none() || backup.id == newest.id,
            }
        });
        directories.push(DirectoryPreview {
            path: newest.path.clone(),
            backups: backups.collect(),
        });
    }
    Ok(directories)
}

/// The backups that a decision does not keep.
pub(super) fn not_kept(directories: &[DirectoryPreview]) -> Vec<BackupId> {
    let backups = directories.iter().flat_map(|directory| &directory.backups);
    let expired = backups.filter(|backup| !backup.kept);
    expired.map(|backup| backup.id.clone()).collect()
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
