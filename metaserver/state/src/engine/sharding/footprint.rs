//! Derives the locks that a command needs from the keys that it reads and writes.
//!
//! Watching the keys covers every operation, including future ones, without a list of the inodes that each of them
//! uses. A local command needs the same locks as a transaction, but only for the instant in which it is applied.

use super::locks::{self, Change, Lock, Mode, Resource};
use crate::engine::txn::{RunOutcome, Txn, TxnMark, load};
use crate::format::keys::{self, SessionKey};
use crate::format::records::{InodeRecord, Record};
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_metaserver_store::{Family, KvRead};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

/// The inode that a key belongs to, and the rest of the key. Access times belong to none, and neither does usage: it
/// decides whether an operation succeeds only through a quota, which is locked separately.
pub(crate) fn inode_of(family: Family, key: &[u8]) -> Option<(InodeId, &[u8])> {
    use quarry_metaserver_store::Family::{
        Dentries, Extents, Inodes, Names, Removed, Schedules, Snapshots, Xattrs,
    };
    match family {
        Inodes | Dentries | Names | Extents | Xattrs | Removed | Snapshots | Schedules => {
            let (id, rest) = key.split_first_chunk()?;
            Some((InodeId(u64::from_be_bytes(*id)), rest))
        }
        _ => None,
    }
}

/// Collects the reads of a command.
#[derive(Debug, Default)]
pub(crate) struct ReadSet(Mutex<Footprint>);

impl ReadSet {
    /// Notes a read of a key, or of a range that starts there. An inode record alone counts as a step of a walk to the
    /// root, unless [`ReadSet::note_checked`] says otherwise.
    pub(crate) fn note(&self, family: Family, key: &[u8]) {
        match (family, inode_of(family, key)) {
            (Family::Inodes, Some((inode, _))) => self.add(Resource::Inode(inode), Mode::Path),
            (_, Some((inode, _))) => self.note_checked(inode),
            (Family::Sessions, None) => {
                if let Ok((id, SessionKey::Record | SessionKey::Unnamed(_))) =
                    keys::parse_session(key)
                {
                    self.add(Resource::Session(id), Mode::Read);
                }
            }
            _ => {}
        }
    }

    /// Notes that the command depends on all of an inode's record.
    pub(crate) fn note_checked(&self, inode: InodeId) {
        self.add(Resource::Inode(inode), Mode::Read);
    }

    /// Notes that the command increases the usage of a directory with a quota. No read waits for that.
    pub(crate) fn note_charged(&self, dir: InodeId) {
        self.add(Resource::Inode(dir), Mode::Write(Change::default()));
    }

    fn add(&self, resource: Resource, mode: Mode) {
        let mut footprint = lock(&self.0);
        footprint.add(resource, mode);
    }
}

/// Everything that a command has used, each with the strongest mode.
#[derive(Debug, Default)]
pub(crate) struct Footprint {
    modes: BTreeMap<Resource, Mode>,
    /// The directories of which it has taken a snapshot.
    snapshots: Vec<InodeId>,
}

impl Footprint {
    /// The footprint of the reads, and of the writes since `mark`.
    pub(crate) fn of(txn: &Txn<'_>, mark: TxnMark, reads: ReadSet) -> Result<Footprint> {
        let mut footprint = reads.0.into_inner().unwrap_or_else(PoisonError::into_inner);
        let mut changes: BTreeMap<InodeId, Change> = BTreeMap::new();
        let overlay = txn.overlay();
        for written in overlay.written_since(mark.overlay()) {
            let family = written.family;
            let key = &written.key[..];
            if let Some((inode, rest)) = inode_of(family, key) {
                let change = changes.entry(inode).or_default();
                change.add(family, rest);
                if family == Family::Inodes {
                    let before = written.before()?;
                    let after = overlay.get(family, key)?;
                    change.moves = moves(before.as_deref(), after.as_deref())?;
                } else if family == Family::Snapshots && written.before()?.is_none() {
                    footprint.snapshots.push(inode);
                }
            } else if family == Family::Sessions {
                match keys::parse_session(key)? {
                    (id, SessionKey::Record) => {
                        footprint.add(Resource::Session(id), Mode::Write(Change::default()));
                    }
                    (id, SessionKey::Unnamed(_)) => {
                        footprint.add(Resource::Session(id), Mode::Read);
                    }
                    _ => {}
                }
            }
        }
        for (inode, change) in changes {
            footprint.add(Resource::Inode(inode), Mode::Write(change));
        }
        Ok(footprint)
    }

    /// Adds a use of a resource.
    pub(crate) fn add(&mut self, resource: Resource, mode: Mode) {
        let known = self.modes.entry(resource).or_insert(Mode::Path);
        if mode > *known {
            *known = mode;
        }
    }

    /// Adds a path lock for each directory above its inodes. Without them two renames could form a loop, and a new
    /// shadow could be outdated from the start.
    pub(crate) fn add_ancestors(&mut self, state: &dyn KvRead) -> Result<()> {
        let inode = |resource: &Resource| match resource {
            Resource::Inode(inode) => Some(*inode),
            Resource::Session(_) => None,
        };
        let mut next: Vec<InodeId> = self.modes.keys().filter_map(inode).collect();
        let mut seen = BTreeSet::new();
        while let Some(inode) = next.pop() {
            if seen.insert(inode)
                && let Some(record) =
                    load::<InodeRecord>(state, Family::Inodes, &keys::inode(inode))?
            {
                self.add(Resource::Inode(inode), Mode::Path);
                next.push(record.parent);
            }
        }
        Ok(())
    }

    pub(super) fn modes(&self) -> &BTreeMap<Resource, Mode> {
        &self.modes
    }

    pub(super) fn snapshots(&self) -> &[InodeId] {
        &self.snapshots
    }

    pub(crate) fn takes_snapshot(&self) -> bool {
        !self.snapshots.is_empty()
    }

    pub(super) fn changes_namespace(&self) -> bool {
        let mut modes = self.modes.iter();
        modes.any(|used| matches!(used, (Resource::Inode(_), Mode::Write(_))))
    }

    pub(crate) fn into_locks(self) -> Vec<Lock> {
        let lock = |(resource, mode)| Lock { resource, mode };
        self.modes.into_iter().map(lock).collect()
    }
}

/// Whether the change of an inode record excludes path locks. No walk passes through a file, so every read of a file's
/// record must be treated as a check.
fn moves(before: Option<&[u8]>, after: Option<&[u8]>) -> Result<bool> {
    let (Some(before), Some(after)) = (before, after) else {
        return Ok(true);
    };
    let old = InodeRecord::from_bytes(before)?;
    let new = InodeRecord::from_bytes(after)?;
    Ok(!new.is_directory()
        || (old.parent, &old.name, old.links) != (new.parent, &new.name, new.links)
        || old.quota() != new.quota()
        || (old.undelete, old.policy) != (new.undelete, new.policy))
}

/// Calls `run`, which applies a local command, and rolls it back if it conflicts with a lock. That includes a refusal:
/// the missing name may be one that other shards already show as moved here.
pub(crate) fn unless_locked<T>(
    txn: &mut Txn<'_>,
    run: impl FnOnce(&mut Txn<'_>) -> Result<RunOutcome<T>>,
) -> Result<RunOutcome<T>> {
    if !txn.has_prepared() {
        return run(txn);
    }
    let mark = txn.mark();
    let delegations = Arc::clone(&txn.delegations);
    txn.record_reads();
    let result = run(txn);
    let reads = txn.take_reads();
    let result = result?;
    let footprint = Footprint::of(txn, mark, reads)?;
    if !locks::conflict(txn.state(), &footprint)? {
        return Ok(result);
    }
    txn.roll_back(mark);
    txn.delegations = delegations;
    Ok(RunOutcome::Locked)
}
