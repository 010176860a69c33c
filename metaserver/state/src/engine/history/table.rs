//! The table of existing snapshots.

use crate::engine::txn::{Txn, load};
use crate::format::data_records::Present;
use crate::format::history_records::SnapshotRecord;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::OpResult;
use crate::format::records::{Record, SnapshotRange};
use crate::format::refusal::{Name, Refusal};
use quarry_common::ids::{InodeId, Version};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

/// All snapshots, cached in memory because every mutation consults them.
#[derive(Clone, Debug, Default)]
pub struct Table {
    /// The version at which a snapshot was last created or deleted.
    changed_at: Version,
    of: BTreeMap<InodeId, Arc<[Version]>>,
    /// The directory of each snapshot.
    all: BTreeMap<Version, InodeId>,
}

impl Table {
    /// Reads all snapshots. `changed_at` is the version at which one was last created or deleted.
    pub fn load(state: &dyn KvRead, changed_at: Version) -> Result<Table> {
        let mut of: BTreeMap<InodeId, Vec<Version>> = BTreeMap::new();
        let mut all = BTreeMap::new();
        try_scan(state, Family::Snapshots, &[], None, |key, _| {
            let (dir, at) = keys::parse_snapshot(key)?;
            of.entry(dir).or_default().push(at);
            all.insert(at, dir);
            Ok(ControlFlow::Continue(()))
        })?;
        let of = of.into_iter().map(|(dir, all)| (dir, all.into())).collect();
        Ok(Table {
            changed_at,
            of,
            all,
        })
    }

    /// Records that a snapshot was created (`is_there`) or deleted at `version`. Idempotent.
    pub fn change(&mut self, version: Version, (dir, at): (InodeId, Version), is_there: bool) {
        self.changed_at = version;
        let own = self.of.get(&dir).map_or(&[][..], |own| &own[..]);
        let others = own.iter().copied().filter(|one| *one != at);
        // A new snapshot has the highest version, so the list stays sorted.
        let own: Vec<Version> = others.chain(is_there.then_some(at)).collect();
        if own.is_empty() {
            self.of.remove(&dir);
        } else {
            self.of.insert(dir, own.into());
        }
        if is_there {
            self.all.insert(at, dir);
        } else {
            self.all.remove(&at);
        }
    }

    /// The version at which a snapshot was last created or deleted.
    pub fn changed_at(&self) -> Version {
        self.changed_at
    }

    /// The snapshots of a directory, ascending.
    pub fn of(&self, dir: InodeId) -> Option<&Arc<[Version]>> {
        self.of.get(&dir)
    }

    /// The directories that have snapshots.
    pub fn directories(&self) -> impl Iterator<Item = InodeId> {
        self.of.keys().copied()
    }

    /// Whether there is such a snapshot.
    pub fn has(&self, at: Version) -> bool {
        self.all.contains_key(&at)
    }

    /// The directory of a snapshot.
    pub(crate) fn directory(&self, at: Version) -> Option<InodeId> {
        self.all.get(&at).copied()
    }

    /// The existing snapshots of a range, ascending.
    pub(crate) fn within(&self, range: SnapshotRange) -> &[Version] {
        let dir = range.dir.or_else(|| self.directory(range.first));
        let Some(own) = dir.and_then(|dir| self.of(dir)) else {
            return &[];
        };
        let own = &own[own.partition_point(|at| *at < range.first)..];
        &own[..own.partition_point(|at| *at <= range.last)]
    }

    /// The fewest ranges that contain exactly these existing snapshots: a directory, and its first and last one.
    pub(crate) fn ranges(&self, some: &BTreeSet<Version>) -> Vec<(InodeId, Version, Version)> {
        let mut ranges: Vec<(InodeId, Version, Version)> = Vec::new();
        // For each directory, the index of its latest range and the snapshots that follow it.
        let mut open: BTreeMap<InodeId, (usize, &[Version])> = BTreeMap::new();
        for (at, dir) in some
            .iter()
            .filter_map(|at| Some((*at, self.directory(*at)?)))
        {
            match open.get_mut(&dir) {
                Some((index, rest)) if rest.first() == Some(&at) => {
                    ranges[*index].2 = at;
                    *rest = &rest[1..];
                }
                _ => {
                    let own = &self.of[&dir];
                    let rest = &own[own.partition_point(|one| *one <= at)..];
                    open.insert(dir, (ranges.len(), rest));
                    ranges.push((dir, at, at));
                }
            }
        }
        ranges
    }

    /// The newest snapshot.
    pub fn newest(&self) -> Option<Version> {
        self.all.keys().next_back().copied()
    }

    /// Whether a snapshot was taken after `after` and no later than `until`.
    pub fn any_between(&self, after: Version, until: Version) -> bool {
        use std::ops::Bound::{Excluded, Included};
        after < until && (self.all.range((Excluded(after), Included(until))).next()).is_some()
    }
}

/// Up to `max` snapshots of a directory that are newer than `after`.
pub fn list(
    state: &dyn KvRead,
    dir: InodeId,
    after: Version,
    max: usize,
) -> Result<Vec<(Version, SnapshotRecord)>> {
    let from = keys::snapshot(dir, Version(after.0.saturating_add(1)));
    let to = after_prefix(&keys::inode(dir));
    let mut found = Vec::new();
    let to = to.as_deref();
    try_scan(state, Family::Snapshots, &from, to, |key, value| {
        let (_, at) = keys::parse_snapshot(key)?;
        found.push((at, SnapshotRecord::from_bytes(value)?));
        Ok(if found.len() < max {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(found)
}

/// Reads a snapshot. Fails with `Stale` if it was deleted.
pub fn find(state: &dyn KvRead, dir: InodeId, at: Version) -> Result<SnapshotRecord> {
    let found = load(state, Family::Snapshots, &keys::snapshot(dir, at))?;
    found.ok_or_else(|| {
        let text = format!("directory {dir} no longer has snapshot {at}");
        Error::new(Code::Stale, text)
    })
}

/// Deletes the record of a snapshot. The history that only it needs is released in the background.
pub(crate) fn erase(txn: &mut Txn<'_>, dir: InodeId, at: Version) -> OpResult<()> {
    txn.delete(Family::Snapshots, keys::snapshot(dir, at));
    let key = keys::system(SystemKey::Released(at));
    txn.put(Family::System, key, &Present);
    txn.handle_snapshot(dir, at, false)
}

/// The error for removing a directory that has snapshots.
pub fn has_snapshots(name: &[u8], count: usize) -> Error {
    let name = Name::of(name);
    Refusal::HasSnapshots { name, count }.into()
}
