//! Decides which backups are of one directory, and which of them is the newest.
//!
//! Backups, restores, drills and prunes all use this. `scripts/restore-backup.py` must agree with it.

use super::ListedBackup;
use crate::format::ids::BackupId;
use crate::format::manifest::Manifest;
use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};

/// A backup whose manifest is intact.
pub type Backup = (BackupId, Manifest);

/// Orders backups from the oldest to the newest: by their snapshots, whose versions never go back, and then by id.
pub fn by_age(one: &Backup, other: &Backup) -> Ordering {
    (one.1.snapshot.at, &one.0).cmp(&(other.1.snapshot.at, &other.0))
}

/// The backups whose manifests are intact, oldest first.
pub fn readable(listed: &[ListedBackup]) -> Vec<Backup> {
    let intact = |one: &ListedBackup| Some((one.id.clone(), one.manifest.clone().ok()?));
    let mut all: Vec<Backup> = listed.iter().filter_map(intact).collect();
    all.sort_by(by_age);
    all
}

/// The backups of one directory: those of one path, whichever directory was there, those from before a rename, and those
/// of that path in a cluster whose backups had ended before.
pub struct Series(Vec<Backup>);

impl Series {
    /// Groups backups. The series with the newest backup comes first.
    pub fn all(mut backups: Vec<Backup>) -> Vec<Series> {
        backups.sort_by(by_age);
        let mut paths: BTreeMap<_, Vec<Backup>> = BTreeMap::new();
        for backup in backups {
            paths
                .entry((backup.1.cluster, backup.1.path.clone()))
                .or_default()
                .push(backup);
        }
        let mut paths: Vec<Series> = paths.into_values().map(Series).collect();
        paths.sort_by(|one, other| by_age(other.newest(), one.newest()));
        let directory = |(_, manifest): &Backup| (manifest.cluster, manifest.root.inode);
        let mut all = Vec::<Series>::new();
        let mut places = HashMap::new();
        for path in paths {
            let later = places.get(&directory(path.newest())).copied();
            let later = later.filter(|at: &usize| all[*at].continues(&path));
            let later = later.or_else(|| all.iter().rposition(|one| one.inherits(&path)));
            for backup in &path.0 {
                places
                    .entry(directory(backup))
                    .or_insert(later.unwrap_or(all.len()));
            }
            match later {
                Some(at) => {
                    all[at].0.extend(path.0);
                    all[at].0.sort_by(by_age);
                }
                None => all.push(path),
            }
        }
        all
    }

    /// Whether this series began when `earlier` had ended, or both have one and the same directory. Otherwise directories
    /// rotate through two paths, each of which needs its own backups.
    fn continues(&self, earlier: &Series) -> bool {
        let inode = earlier.newest().1.root.inode;
        by_age(earlier.newest(), &self.0[0]).is_lt()
            || self
                .0
                .iter()
                .chain(&earlier.0)
                .all(|(_, manifest)| manifest.root.inode == inode)
    }

    /// Whether this series began at the path of `earlier`, and after its end, as after a restore into a new cluster or a
    /// failover. Two clusters that are both in use have interleaved backups, and a series each.
    fn inherits(&self, earlier: &Series) -> bool {
        let first = &self.0[0];
        let last = earlier.newest();
        first.1.path == last.1.path && by_age(last, first).is_lt()
    }

    /// The backups, oldest first.
    pub fn backups(&self) -> &[Backup] {
        &self.0
    }

    /// The newest backup.
    pub fn newest(&self) -> &Backup {
        self.0.last().expect("a series is never empty")
    }

    /// Whether one of the backups was made from `path`.
    pub fn has_path(&self, path: &[u8]) -> bool {
        self.0.iter().any(|(_, manifest)| manifest.path == path)
    }
}
