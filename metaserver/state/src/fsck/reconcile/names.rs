//! Makes remote entries follow their inodes, and moves unreachable inodes to `/lost+found`.

use super::lost_found;
use super::shadows::Shadows;
use super::states::{States, Status};
use crate::format::keys;
use crate::format::records::{DentryRecord, InodeRecord};
use crate::format::removed_record::RemovedRecord;
use crate::format::shard_set::ShardSet;
use crate::format::step::Entry;
use crate::fsck::paths::Paths;
use crate::namespace::names::{entry, links};
use crate::namespace::quota;
use crate::namespace::shadows::is_named;
use quarry_common::Result;
use quarry_common::ids::{InodeId, ShardId, Version};
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::fsck::{Kept, Reconciliation, RepairKind};
use quarry_metaserver_store::Family;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A name for an inode of another shard than its directory's, according to one of the two shards.
struct Name {
    at: Entry,
    inode: InodeId,
    kind: FileKind,
}

/// The result of one pass over the inodes and entries of all shards.
#[derive(Default)]
struct Survey {
    /// The entries that their inodes do not confirm, with their paths.
    dangling: Vec<(Name, Vec<u8>)>,
    /// The names that inodes record and their directories lack, each with the version at which the inode got there.
    missing: Vec<(Name, Version)>,
    /// The directories whose parents are in other shards. Every cycle contains one.
    remote_directories: Vec<InodeId>,
    /// The inodes with a remote entry that are live according to their own shard, but in a removed tree according to
    /// another. Each comes after its depth.
    buried: Vec<(usize, InodeId)>,
    /// The keys of the removed names in directories that are gone or in a cycle.
    removed: Vec<(ShardId, Vec<u8>)>,
    shadows: Shadows,
}

impl Survey {
    fn add_shard(&mut self, states: &States<'_>, shard: ShardId) -> Result<()> {
        states.each(shard, Family::Dentries, &[], |key, dentry: DentryRecord| {
            let DentryRecord { inode, kind, .. } = dentry;
            if inode.shard() != shard {
                let (dir, name) = keys::parse_dentry(key)?;
                let at = Entry::new(dir, name);
                if !states
                    .inode(inode)?
                    .is_some_and(|record| is_named(&record, &at))
                {
                    let path = states.path(shard, dir, name)?;
                    self.dangling.push((Name { at, inode, kind }, path));
                }
            }
            Ok(())
        })?;
        states.each(shard, Family::Inodes, &[], |key, record: InodeRecord| {
            let inode = keys::parse_inode(key)?;
            if record.is_shadow() {
                self.add_shadow(states, shard, inode)
            } else {
                self.add_inode(states, inode, &record)
            }
        })
    }

    fn add_shadow(&mut self, states: &States<'_>, shard: ShardId, dir: InodeId) -> Result<()> {
        self.shadows.note(dir, ShardSet::of(shard));
        match states.status(dir)? {
            Status::Gone => {}
            Status::Removed if states.is_in_cycle(dir)? => {}
            Status::Live if states.is_in_cycle(dir)? && states.is_in_removed_tree(dir)? => {}
            Status::Live | Status::Removed => return Ok(()),
        }
        states.each(
            shard,
            Family::Removed,
            &keys::inode(dir),
            |key, _: RemovedRecord| {
                self.removed.push((shard, key.to_vec()));
                Ok(())
            },
        )
    }

    fn add_inode(
        &mut self,
        states: &States<'_>,
        inode: InodeId,
        record: &InodeRecord,
    ) -> Result<()> {
        if !record.shadowed_by().is_empty() {
            self.shadows.note(inode, ShardSet::EMPTY);
        }
        if record.links > 0 && record.parent.shard() != inode.shard() {
            let name = Name::of(inode, record);
            if entry_at(states, &name.at)? != Some(inode) {
                self.missing.push((name, record.linked_at));
            }
            if states.is_in_removed_tree(record.parent)? {
                let own = quota::ancestry(states.of(inode.shard()), record.parent)?;
                if own.last().is_some_and(|(top, _)| *top == InodeId::ROOT) {
                    self.buried.push((own.len(), inode));
                }
            }
            self.remote_directories
                .extend(record.is_directory().then_some(inode));
        }
        Ok(())
    }
}

impl Name {
    fn of(inode: InodeId, record: &InodeRecord) -> Name {
        let at = Entry::new(record.parent, &record.name);
        let kind = record.kind;
        Name { at, inode, kind }
    }

    fn add_entry(&self, states: &mut States<'_>) -> Result<()> {
        states.edit(self.at.parent.shard(), |txn| {
            let mut dir = txn.referred_inode(self.at.parent)?;
            entry::add(txn, self.at.place(), &mut dir, self.inode, self.kind)?;
            txn.put_inode(self.at.parent, &mut dir)
        })
    }

    fn remove_entry(&self, states: &mut States<'_>) -> Result<()> {
        states.edit(self.at.parent.shard(), |txn| {
            let mut dir = txn.referred_inode(self.at.parent)?;
            entry::remove(txn, self.at.place(), &mut dir, self.kind)?;
            txn.put_inode(self.at.parent, &mut dir)
        })
    }
}

fn entry_at(states: &States<'_>, at: &Entry) -> Result<Option<InodeId>> {
    let key = keys::dentry(at.parent, &at.name);
    let dentry: Option<DentryRecord> = states.get(at.parent.shard(), Family::Dentries, &key)?;
    Ok(dentry.map(|dentry| dentry.inode))
}

/// Repairs all remote entries, removed names and shadows.
pub(super) fn repair(states: &mut States<'_>, report: &mut Reconciliation) -> Result<()> {
    let mut survey = Survey::default();
    for shard in states.started() {
        survey.add_shard(states, shard)?;
    }
    for (name, _) in &survey.dangling {
        name.remove_entry(states)?;
    }
    // Of two inodes that claim one name, the later arrival gets it.
    survey.missing.sort_by_key(|(_, since)| Reverse(*since));
    let mut relinked = BTreeSet::new();
    let mut orphans = Vec::new();
    for (name, _) in survey.missing {
        if states.status(name.at.parent)? == Status::Live && entry_at(states, &name.at)?.is_none() {
            name.add_entry(states)?;
            relinked.insert(name.inode);
        } else {
            orphans.push(name);
        }
    }

    let mut rescue = Rescue {
        states: &mut *states,
        shadows: &mut survey.shadows,
        report: &mut *report,
        moved: BTreeSet::new(),
    };
    for name in orphans {
        rescue.inode(&name)?;
    }
    for dir in survey.remote_directories {
        rescue.break_cycle(dir)?;
    }
    for (shard, key) in survey.removed {
        rescue.removed_name(shard, &key)?;
    }
    // A directory takes the inodes below it along.
    survey.buried.sort_unstable();
    for (_, inode) in survey.buried {
        if rescue.states.is_in_removed_tree(inode)? {
            rescue.named_inode(inode)?;
        }
    }
    let rescued = rescue.moved;
    survey.shadows.repair(states)?;

    for (name, path) in survey.dangling {
        relinked.remove(&name.inode);
        if !rescued.contains(&name.inode) {
            let (kind, now_at) = fate(states, &name)?;
            report.add(kind, path, now_at);
        }
    }
    for inode in relinked.difference(&rescued) {
        if let (Kept::Live, path) = Paths::new(states.of(inode.shard())).of(*inode)? {
            report.add(RepairKind::Relinked, path, None);
        }
    }
    Ok(())
}

/// The state of a dangling entry's inode, and its path if it has one.
fn fate(states: &States<'_>, name: &Name) -> Result<(RepairKind, Option<Vec<u8>>)> {
    if states.inode(name.inode)?.is_some() {
        match Paths::new(states.of(name.inode.shard())).of(name.inode)? {
            (Kept::Live, path) => return Ok((RepairKind::Moved, Some(path))),
            (Kept::Removed, _) => return Ok((RepairKind::Deleted, None)),
            (Kept::Snapshot | Kept::Unnamed, _) => {}
        }
    }
    let end = |inode: InodeId| states.ends.get(inode.shard().0 as usize);
    Ok(if end(name.inode) > end(name.at.parent) {
        (RepairKind::Deleted, None)
    } else {
        (RepairKind::Lost, None)
    })
}

/// Moves inodes and removed names to `/lost+found`.
struct Rescue<'a, 'b> {
    states: &'a mut States<'b>,
    shadows: &'a mut Shadows,
    report: &'a mut Reconciliation,
    /// The inodes that have got a name there.
    moved: BTreeSet<InodeId>,
}

impl Rescue<'_, '_> {
    /// The directory, which `shard` holds from now on.
    fn directory(&mut self, shard: ShardId) -> Result<InodeId> {
        let dir = self.states.edit(ShardId::FIRST, lost_found::open)?;
        self.shadows.align(self.states, shard, dir)?;
        Ok(dir)
    }

    /// Moves an inode whose name has no entry.
    fn inode(&mut self, old: &Name) -> Result<()> {
        let Name { inode, kind, .. } = *old;
        let shard = inode.shard();
        let path = self.states.path(shard, old.at.parent, &old.at.name)?;
        let dir = self.directory(shard)?;
        let name = lost_found::free_name(self.states, dir, inode, &old.at.name)?;
        let at = Entry::new(dir, &name);
        self.states.edit(shard, |txn| {
            let mut record = txn.referred_inode(inode)?;
            links::relocate(txn, old.at.place(), at.place(), inode, &mut record)?;
            txn.put_inode(inode, &mut record)
        })?;
        Name { at, inode, kind }.add_entry(self.states)?;
        self.moved.insert(inode);
        let now_at = self.states.path(shard, dir, &name)?;
        self.report.add(RepairKind::Orphaned, path, Some(now_at));
        Ok(())
    }

    /// Moves a remote directory if it is its own ancestor.
    fn break_cycle(&mut self, dir: InodeId) -> Result<()> {
        if self.states.is_in_cycle(dir)? { self.named_inode(dir) } else { Ok(()) }
    }

    /// Moves an inode that has a remote entry.
    fn named_inode(&mut self, inode: InodeId) -> Result<()> {
        if let Some(record) = self.states.inode(inode)? {
            let name = Name::of(inode, &record);
            name.remove_entry(self.states)?;
            self.inode(&name)?;
        }
        Ok(())
    }

    fn removed_name(&mut self, shard: ShardId, key: &[u8]) -> Result<()> {
        // Its bytes change when names that were removed from it move.
        let Some(removed) = self
            .states
            .get::<RemovedRecord>(shard, Family::Removed, key)?
        else {
            return Ok(());
        };
        let (from, name, _) = keys::parse_removed(key)?;
        let path = self.states.path(shard, from, name)?;
        let dir = self.directory(shard)?;
        let name = self.states.edit(shard, |txn| {
            lost_found::move_removed(txn, key, &removed, dir)
        })?;
        let now_at = self.states.path(shard, dir, &name)?;
        self.report
            .add(RepairKind::DeletedOrphan, path, Some(now_at));
        Ok(())
    }
}
