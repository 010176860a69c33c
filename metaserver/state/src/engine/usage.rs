//! Recursive usage counters for each directory: bytes, files and directories.
//!
//! An operation records its change at the directory of the primary name. At the end of a log entry the changes are
//! summed, and each directory on the paths to the root is written once. A moved directory takes its stored totals
//! along, while pending changes follow its final path. Changes to deleted entries that can still be restored go to the
//! directory that they were removed from, which counts them as removed.
//!
//! Each shard counts only its own inodes, in its own directories and in its [shadows](crate::shards::border) of the
//! others.

use super::txn::Txn;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{InodeRecord, UsageRecord};
use crate::format::removed_record::RemovedRecord;
use crate::format::{hidden, keys};
use quarry_common::ids::InodeId;
use quarry_common::version::FeatureLevel;
use quarry_metaserver_store::Family;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// A change of usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageChange {
    /// Bytes of files.
    pub bytes: i128,
    /// Everything but directories.
    pub files: i64,
    /// Directories.
    pub directories: i64,
    /// Bytes of deleted files that can still be restored.
    pub removed: i128,
}

impl UsageChange {
    /// One file of `bytes` bytes.
    pub fn file(bytes: u64) -> UsageChange {
        UsageChange {
            bytes: i128::from(bytes),
            files: 1,
            ..UsageChange::default()
        }
    }

    /// Bytes that a file gained.
    pub fn bytes(bytes: i64) -> UsageChange {
        UsageChange {
            bytes: i128::from(bytes),
            ..UsageChange::default()
        }
    }

    /// Bytes of deleted files that can still be restored.
    pub fn removed(bytes: i128) -> UsageChange {
        UsageChange {
            removed: bytes,
            ..UsageChange::default()
        }
    }

    /// One empty directory.
    pub const DIRECTORY: UsageChange = UsageChange {
        bytes: 0,
        files: 0,
        directories: 1,
        removed: 0,
    };

    /// The opposite change.
    pub fn negated(self) -> UsageChange {
        UsageChange {
            bytes: self.bytes.wrapping_neg(),
            files: self.files.wrapping_neg(),
            directories: self.directories.wrapping_neg(),
            removed: self.removed.wrapping_neg(),
        }
    }

    fn increases(self) -> UsageChange {
        UsageChange {
            bytes: self.bytes.max(0),
            files: self.files.max(0),
            directories: self.directories.max(0),
            removed: self.removed.max(0),
        }
    }

    /// Bytes of files, including deleted ones that can still be restored.
    fn kept(self) -> i128 {
        self.bytes.wrapping_add(self.removed)
    }

    pub(crate) fn add(&mut self, other: UsageChange) {
        // Wrapping arithmetic: the final totals fit, but intermediate sums may not.
        self.bytes = self.bytes.wrapping_add(other.bytes);
        self.files = self.files.wrapping_add(other.files);
        self.directories = self.directories.wrapping_add(other.directories);
        self.removed = self.removed.wrapping_add(other.removed);
    }
}

impl From<UsageRecord> for UsageChange {
    fn from(record: UsageRecord) -> UsageChange {
        UsageChange {
            bytes: record.bytes as i128,
            files: record.files as i64,
            directories: record.directories as i64,
            removed: record.removed as i128,
        }
    }
}

impl From<UsageChange> for UsageRecord {
    fn from(sum: UsageChange) -> UsageRecord {
        UsageRecord {
            bytes: sum.bytes as u128,
            files: sum.files as u64,
            directories: sum.directories as u64,
            removed: sum.removed as u128,
        }
    }
}

/// Changes of one entry that are not in the state yet.
#[derive(Debug, Default)]
pub struct UsageChanges {
    sums: BTreeMap<InodeId, UsageChange>,
    /// The changes, oldest first, each with whether a quota may refuse it.
    noted: Vec<(InodeId, UsageChange, bool)>,
}

impl UsageChanges {
    /// Records a usage change directly in `directory`.
    pub fn note(&mut self, directory: InodeId, change: UsageChange) {
        self.push(directory, change, true);
    }

    /// Like [`UsageChanges::note`], for a change that follows from a deletion, and that no quota may refuse.
    pub(crate) fn note_exempt(&mut self, directory: InodeId, change: UsageChange) {
        self.push(directory, change, false);
    }

    fn push(&mut self, directory: InodeId, change: UsageChange, is_charged: bool) {
        if change != UsageChange::default() {
            self.sums.entry(directory).or_default().add(change);
            self.noted.push((directory, change, is_charged));
        }
    }

    /// For each directory, the sum of the changes directly in it, and the sum of those that a quota may refuse.
    ///
    /// From level 3 on the second sum has only increases. A removed directory subtracts a file whose usage merely moves
    /// to another hard link, and that must not offset real growth in the same command.
    pub(crate) fn pending(
        &self,
        level: FeatureLevel,
    ) -> BTreeMap<InodeId, (UsageChange, UsageChange)> {
        let mut pending: BTreeMap<InodeId, (UsageChange, UsageChange)> = BTreeMap::new();
        for (directory, change, is_charged) in &self.noted {
            let (all, charged) = pending.entry(*directory).or_default();
            all.add(*change);
            if *is_charged {
                charged.add(if level >= FeatureLevel::V3 { change.increases() } else { *change });
            }
        }
        pending
    }

    /// Returns a savepoint to roll back to.
    pub fn mark(&self) -> usize {
        self.noted.len()
    }

    /// Discards the changes since `mark`.
    pub fn roll_back(&mut self, mark: usize) {
        for (directory, change, _) in self.noted.drain(mark..) {
            self.sums
                .entry(directory)
                .or_default()
                .add(change.negated());
        }
    }

    /// Writes the sums, up to the root.
    pub fn settle(self, txn: &mut Txn<'_>) -> OpResult<()> {
        let mut totals: BTreeMap<InodeId, UsageChange> = BTreeMap::new();
        let mut ways: BTreeMap<InodeId, Way> = BTreeMap::new();
        let mut noted: Vec<(InodeId, UsageChange)> = self.sums.into_iter().collect();
        while let Some((directory, change)) = noted.pop() {
            let mut at = Some(directory);
            while let Some(directory) = at {
                totals.entry(directory).or_default().add(change);
                let way = match ways.entry(directory) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => new.insert(Way::of(txn, directory)?),
                };
                at = way.parent;
                let removed_from = match &way.removed_name {
                    Some(key) => grow(txn, key, change.kept())?,
                    None => way.shadow_removed_from,
                };
                if let Some(from) = removed_from {
                    noted.push((from, UsageChange::removed(change.kept())));
                }
            }
        }
        for (directory, change) in totals {
            if change == UsageChange::default() {
                continue;
            }
            let mut sum = UsageChange::from(stored(txn, directory)?);
            sum.add(change);
            let key = keys::inode(directory);
            if ways.get(&directory).is_some_and(|way| way.is_gone) {
                // Purged in the same entry.
                txn.delete(Family::Usage, key)
            } else {
                txn.put(Family::Usage, key, &UsageRecord::from(sum))
            }
        }
        Ok(())
    }
}

/// The directory that also counts a directory's usage changes.
#[derive(Debug, Default)]
struct Way {
    /// The directory above.
    parent: Option<InodeId>,
    /// See [`InodeRecord::removed_name`].
    removed_name: Option<Vec<u8>>,
    /// See [`removed_from`].
    shadow_removed_from: Option<InodeId>,
    /// Whether the directory no longer exists.
    is_gone: bool,
}

impl Way {
    fn of(txn: &Txn<'_>, directory: InodeId) -> OpResult<Way> {
        if directory == InodeId::ROOT || directory == hidden::hidden_directory(directory.shard()) {
            return Ok(Way::default());
        }
        let record = txn.find_ancestor(directory)?;
        Ok(Way {
            parent: record.as_ref().and_then(|record| above(directory, record)),
            removed_name: record
                .as_ref()
                .filter(|record| !record.is_shadow())
                .and_then(|record| record.removed_name().map(<[u8]>::to_vec)),
            shadow_removed_from: record.as_ref().and_then(removed_from),
            is_gone: record.is_none(),
        })
    }
}

fn above(directory: InodeId, record: &InodeRecord) -> Option<InodeId> {
    (record.parent != directory).then_some(record.parent)
}

/// The directory above a directory; `None` for the topmost ones and those that were removed.
pub fn parent_of(txn: &Txn<'_>, directory: InodeId) -> OpResult<Option<InodeId>> {
    Ok(Way::of(txn, directory)?.parent)
}

/// The stored usage of a directory, without pending changes.
pub(crate) fn stored(txn: &Txn<'_>, directory: InodeId) -> OpResult<UsageRecord> {
    Ok(txn
        .get(Family::Usage, &keys::inode(directory))?
        .unwrap_or_default())
}

/// Moves the usage of a subtree to its new parent. The caller moves the directory entry.
pub fn move_directory(
    txn: &mut Txn<'_>,
    directory: InodeId,
    from: InodeId,
    to: InodeId,
) -> OpResult<()> {
    if from == to {
        return Ok(());
    }
    txn.depths.clear();
    txn.periods.clear();
    let mut moved = UsageChange::from(stored(txn, directory)?);
    moved.add(UsageChange::DIRECTORY);
    txn.usage().note(from, moved.negated());
    txn.usage().note(to, moved);
    Ok(())
}

/// Subtracts a removed empty directory from its ancestors' usage, including the restorable files that were deleted from
/// it.
pub fn remove_directory(txn: &mut Txn<'_>, directory: InodeId, parent: InodeId) -> OpResult<()> {
    txn.depths.clear();
    txn.periods.clear();
    let mut gone = UsageChange::from(stored(txn, directory)?);
    gone.add(UsageChange::DIRECTORY);
    txn.usage().note(parent, gone.negated());
    Ok(())
}

/// Adds the usage within a restored directory to its ancestors again, including the restorable files that were deleted
/// from it.
pub fn return_directory(txn: &mut Txn<'_>, directory: InodeId, parent: InodeId) -> OpResult<()> {
    txn.depths.clear();
    txn.periods.clear();
    let inside = UsageChange::from(stored(txn, directory)?);
    txn.usage().note(parent, inside);
    Ok(())
}

/// The bytes retained for a directory that is being removed. Pending changes are added at the end of the log entry.
pub fn kept_for(txn: &Txn<'_>, directory: InodeId) -> OpResult<u128> {
    let inside = stored(txn, directory)?;
    Ok(inside.bytes.wrapping_add(inside.removed))
}

/// Adjusts the bytes that are kept for a deleted entry. Returns its directory, or `None` if the entry has no record.
pub fn grow(txn: &mut Txn<'_>, key: &[u8], bytes: i128) -> OpResult<Option<InodeId>> {
    let Some(mut removed) = txn.get::<RemovedRecord>(Family::Removed, key)? else {
        return Ok(None);
    };
    removed.bytes = removed.bytes.wrapping_add_signed(bytes);
    txn.put(Family::Removed, key.to_vec(), &removed);
    let (directory, ..) = keys::parse_removed(key).map_err(OpError::Broken)?;
    Ok(Some(directory))
}

/// Like [`grow`], and updates the usage of that directory.
pub fn grow_and_note(txn: &mut Txn<'_>, key: &[u8], bytes: i128) -> OpResult<()> {
    if let Some(directory) = grow(txn, key, bytes)? {
        txn.usage().note(directory, UsageChange::removed(bytes));
    }
    Ok(())
}

/// For the shadow of a removed directory: the directory in whose usage the bytes below it count as removed.
pub fn removed_from(record: &InodeRecord) -> Option<InodeId> {
    let key = record.removed_name().filter(|_| record.is_shadow())?;
    keys::parse_removed(key).ok().map(|(dir, ..)| dir)
}
