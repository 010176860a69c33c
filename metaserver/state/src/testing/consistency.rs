//! A full consistency check of the state, for tests.

use quarry_common::ids::InodeId;
use quarry_common::wire::meta::FileKind;
use quarry_metaserver_state::engine::usage::removed_from;
use quarry_metaserver_state::format::hidden::{is_hidden, is_kept};
use quarry_metaserver_state::format::keys::{self, SessionKey};
use quarry_metaserver_state::format::records::{
    DentryRecord, ExtentRecord, Flags, InodeRecord, NumberRecord, Record, UsageRecord, XattrRecord,
};
use quarry_metaserver_state::format::removed_record::RemovedRecord;
use quarry_metaserver_state::fsck::{Limits, Recount, check_shards};
use quarry_metaserver_state::namespace::retired_directories::is_retired;
use quarry_metaserver_state::sessions::locks;
use quarry_metaserver_store::{Family, KvRead};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

/// Lists the inconsistencies in the states of all shards, which are indexed by shard.
pub(crate) fn faults_of_shards(states: &[&dyn KvRead]) -> Vec<String> {
    let mut all = check_shards(states).unwrap();
    for (shard, state) in states.iter().enumerate() {
        all.extend(
            faults(*state)
                .iter()
                .map(|fault| format!("shard {shard}: {fault}")),
        );
    }
    all
}

/// Lists the inconsistencies in one shard.
pub(crate) fn faults(state: &dyn KvRead) -> Vec<String> {
    let whole = Whole::load(state);
    let mut faults = Vec::new();
    whole.check_names(&mut faults);
    whole.check_directories(&mut faults);
    whole.check_orphans(state, &mut faults);
    whole.check_removed(&mut faults);
    whole.check_contents(&mut faults);
    whole.check_usage(&mut faults);
    check_locks(state, &mut faults);
    check_recount(state, &mut faults);
    faults
}

/// The recount of `quarry fsck` finds nothing, so every test of an operation also shows that it raises no false alarm.
fn check_recount(state: &dyn KvRead, faults: &mut Vec<String>) {
    let mut recount = Recount::new(Limits {
        buckets: 1,
        ..Limits::default()
    });
    let findings = recount.advance(state, &mut || true).unwrap().unwrap();
    let wrong = findings.wrong.found.iter();
    faults.extend(wrong.map(|wrong| format!("fsck reports {wrong:?}")));
}

/// No two locks conflict, and each session's list and count of locks are exact.
fn check_locks(state: &dyn KvRead, faults: &mut Vec<String>) {
    let (mut files, mut expected, mut counts) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
    each(state, Family::Locks, |key, _| {
        let (inode, kind, _, (session, _)) = keys::parse_lock(key).unwrap();
        files.insert((inode, kind));
        expected.insert((session, inode, kind));
        *counts.entry(session).or_insert(0) += 1;
    });
    for (inode, kind) in files {
        let all = locks::held(state, inode, kind).unwrap();
        for lock in &all {
            if let Some(blocker) = locks::blocker(&all, lock.holder, &lock.held) {
                faults.push(format!("{inode} has {lock:?} beside {blocker:?}"));
            }
        }
    }
    let (mut listed, mut counted) = (BTreeSet::new(), BTreeMap::new());
    each(
        state,
        Family::Sessions,
        |key, value| match keys::parse_session(key).unwrap() {
            (session, SessionKey::Locked(inode, kind)) => {
                listed.insert((session, inode, kind));
            }
            (session, SessionKey::LockCount) => {
                counted.insert(session, NumberRecord::from_bytes(value).unwrap().0);
            }
            _ => {}
        },
    );
    if listed != expected || counted != counts {
        faults.push(format!(
            "sessions list {listed:?} and count {counted:?} locks, and have {expected:?} and {counts:?}"
        ));
    }
}

/// Whether an inode is the top of a tree.
fn is_top(inode: InodeId) -> bool {
    inode == InodeId::ROOT || is_hidden(inode)
}

type Name = (InodeId, Vec<u8>);

struct Whole {
    inodes: BTreeMap<InodeId, InodeRecord>,
    dentries: BTreeMap<Name, DentryRecord>,
    names: BTreeSet<(InodeId, Name)>,
    orphans: BTreeSet<(u64, InodeId)>,
    removed: BTreeMap<Vec<u8>, RemovedRecord>,
    expiries: BTreeSet<Vec<u8>>,
    spares: BTreeSet<(InodeId, Vec<u8>)>,
    unnamed: BTreeSet<InodeId>,
    usage: BTreeMap<InodeId, UsageRecord>,
    extents: BTreeMap<InodeId, Vec<ExtentRecord>>,
    xattrs: BTreeMap<InodeId, u32>,
    atimes: BTreeSet<InodeId>,
    trimmed: BTreeSet<InodeId>,
    fragmented: BTreeSet<InodeId>,
    periods: BTreeSet<InodeId>,
}

/// Visits every record of a family.
pub(crate) fn each(state: &dyn KvRead, family: Family, mut visit: impl FnMut(&[u8], &[u8])) {
    state
        .scan(family, &[], None, &mut |key, value| {
            visit(key, value);
            ControlFlow::Continue(())
        })
        .unwrap();
}

impl Whole {
    fn load(state: &dyn KvRead) -> Whole {
        let mut whole = Whole {
            inodes: BTreeMap::new(),
            dentries: BTreeMap::new(),
            names: BTreeSet::new(),
            orphans: BTreeSet::new(),
            removed: BTreeMap::new(),
            expiries: BTreeSet::new(),
            spares: BTreeSet::new(),
            unnamed: BTreeSet::new(),
            usage: BTreeMap::new(),
            extents: BTreeMap::new(),
            xattrs: BTreeMap::new(),
            atimes: BTreeSet::new(),
            trimmed: BTreeSet::new(),
            fragmented: BTreeSet::new(),
            periods: BTreeSet::new(),
        };
        each(state, Family::Inodes, |key, value| {
            let record = InodeRecord::from_bytes(value).unwrap();
            whole.inodes.insert(keys::parse_inode(key).unwrap(), record);
        });
        each(state, Family::Dentries, |key, value| {
            let (parent, name) = keys::parse_dentry(key).unwrap();
            let record = DentryRecord::from_bytes(value).unwrap();
            whole.dentries.insert((parent, name.to_vec()), record);
        });
        each(state, Family::Names, |key, _| {
            let (inode, parent, name) = keys::parse_name(key).unwrap();
            whole.names.insert((inode, (parent, name.to_vec())));
        });
        each(state, Family::System, |key, _| {
            if key.starts_with(&keys::orphans()) {
                let (at, inode) = keys::parse_orphan(key).unwrap();
                whole.orphans.insert((at.0, inode));
            } else if key.starts_with(&keys::expiries()) {
                whole.expiries.insert(key.to_vec());
            } else if let Ok((inode, removed)) = keys::parse_spare(key) {
                whole.spares.insert((inode, removed.to_vec()));
            } else if key.starts_with(&keys::trimmed()) {
                whole.trimmed.insert(keys::parse_trimmed(key).unwrap());
            } else if key.starts_with(&keys::fragmented()) {
                whole
                    .fragmented
                    .insert(keys::parse_fragmented(key).unwrap());
            } else if key.starts_with(&keys::periods()) {
                whole.periods.insert(keys::parse_period(key).unwrap());
            }
        });
        each(state, Family::Removed, |key, value| {
            let record = RemovedRecord::from_bytes(value).unwrap();
            whole.removed.insert(key.to_vec(), record);
        });
        each(state, Family::Sessions, |key, _| {
            if let Ok((_, SessionKey::Unnamed(inode))) = keys::parse_session(key) {
                whole.unnamed.insert(inode);
            }
        });
        each(state, Family::Usage, |key, value| {
            let record = UsageRecord::from_bytes(value).unwrap();
            whole.usage.insert(keys::parse_inode(key).unwrap(), record);
        });
        each(state, Family::Extents, |key, value| {
            let (inode, _) = keys::parse_extent(key).unwrap();
            let record = ExtentRecord::from_bytes(value).unwrap();
            whole.extents.entry(inode).or_default().push(record);
        });
        each(state, Family::Xattrs, |key, value| {
            let (inode, name) = keys::parse_xattr(key).unwrap();
            XattrRecord::from_bytes(value).unwrap();
            *whole.xattrs.entry(inode).or_default() += name.len() as u32 + 1;
        });
        each(state, Family::Atimes, |key, _| {
            whole.atimes.insert(keys::parse_inode(key).unwrap());
        });
        whole
    }

    /// The inodes without the shadows.
    fn own_inodes(&self) -> impl Iterator<Item = (&InodeId, &InodeRecord)> {
        self.inodes.iter().filter(|(_, record)| !record.is_shadow())
    }

    /// Link counts, primary names and the `names` family agree with the dentries.
    fn check_names(&self, faults: &mut Vec<String>) {
        let mut names: BTreeMap<InodeId, Vec<&Name>> = BTreeMap::new();
        for (name, dentry) in &self.dentries {
            if dentry.inode.shard() != name.0.shard() {
                continue;
            }
            names.entry(dentry.inode).or_default().push(name);
            match self.inodes.get(&dentry.inode) {
                Some(record) if record.kind == dentry.kind => {}
                other => faults.push(format!(
                    "{name:?} leads to {:?}, which is {other:?}",
                    dentry.inode
                )),
            }
        }
        let mut expected = BTreeSet::new();
        for (inode, record) in &self.inodes {
            let names = names.get(inode).map(Vec::as_slice).unwrap_or_default();
            if is_top(*inode) {
                if !names.is_empty() || record.links != 1 || record.parent != *inode {
                    faults.push(format!("{inode} has names, or links {}", record.links));
                }
                continue;
            }
            if record.is_shadow() || record.parent.shard() != inode.shard() {
                let has_parent = self.inodes.contains_key(&record.parent);
                if !has_parent
                    || !names.is_empty()
                    || record.links != u32::from(record.parent != *inode)
                {
                    faults.push(format!(
                        "{inode} has its name in another shard, and is {record:?}"
                    ));
                }
                continue;
            }
            if record.links as usize != names.len() {
                faults.push(format!(
                    "{inode} counts {} names and has {names:?}",
                    record.links
                ));
            }
            let primary = (record.parent, record.name.clone());
            let primary_fits = if names.is_empty() {
                record.parent == *inode
            } else {
                names.contains(&&primary)
            };
            if !primary_fits {
                faults.push(format!(
                    "the primary name of {inode} is {primary:?} and its names are {names:?}"
                ));
            }
            if names.len() > 1 {
                expected.extend(names.iter().map(|name| (*inode, (*name).clone())));
            }
        }
        if expected != self.names {
            faults.push(format!(
                "the family of names has {:?} and not {expected:?}",
                self.names
            ));
        }
    }

    fn check_directories(&self, faults: &mut Vec<String>) {
        let mut entries: BTreeMap<InodeId, (u64, u64)> = BTreeMap::new();
        for ((parent, _), dentry) in &self.dentries {
            let counts = entries.entry(*parent).or_default();
            counts.0 += 1;
            counts.1 += u64::from(dentry.kind == FileKind::Directory);
        }
        for (inode, record) in &self.inodes {
            let counted = entries.remove(inode).unwrap_or_default();
            if counted != (record.entries, record.subdirectories) {
                faults.push(format!(
                    "{inode} counts {} entries and {} directories, has {counted:?}",
                    record.entries, record.subdirectories
                ));
            }
            if counted.0 > 0 && !record.is_directory() {
                faults.push(format!("{inode} has entries and is {:?}", record.kind));
            }
            if record.is_directory() && record.links > 0 {
                let mut at = *inode;
                for _ in 0..self.inodes.len() {
                    at = self.inodes.get(&at).map_or(at, |record| record.parent);
                }
                if !is_top(at) {
                    faults.push(format!(
                        "{inode} is not below the root: its way ends at {at}"
                    ));
                }
            }
        }
        faults.extend(
            entries
                .keys()
                .map(|gone| format!("{gone} has entries and does not exist")),
        );
    }

    /// An inode without a name is an orphan, is held by a session, or waits for its shadows to be dropped.
    fn check_orphans(&self, state: &dyn KvRead, faults: &mut Vec<String>) {
        let mut expected = BTreeSet::new();
        let mut held = BTreeSet::new();
        for (inode, record) in self.own_inodes() {
            match (record.links, record.orphaned_at) {
                (0, Some(_)) if record.removed_names > 0 => {}
                (0, Some(_)) if !record.shadowed_by().is_empty() => {
                    if !is_retired(state, *inode).unwrap() {
                        faults.push(format!(
                            "{inode} was removed, and nothing drops its shadows"
                        ));
                    }
                }
                (0, Some(at)) => drop(expected.insert((at.0, *inode))),
                (0, None) => drop(held.insert(*inode)),
                (_, Some(_)) => faults.push(format!("{inode} has a name and is an orphan")),
                (_, None) => {}
            }
        }
        if expected != self.orphans {
            faults.push(format!(
                "orphans are {:?} and not {expected:?}",
                self.orphans
            ));
        }
        if held != self.unnamed {
            faults.push(format!("sessions hold {:?} and not {held:?}", self.unnamed));
        }
    }

    /// Every restorable inode is charged once to the directory that keeps it, and has an expiry.
    fn check_removed(&self, faults: &mut Vec<String>) {
        let mut counts: BTreeMap<InodeId, u32> = BTreeMap::new();
        let (mut expected, mut spares) = (BTreeSet::new(), BTreeSet::new());
        for (key, removed) in &self.removed {
            let led_to = &self.inodes[&removed.inode];
            let inside = self.usage.get(&removed.inode).copied().unwrap_or_default();
            let bytes = if led_to.removed_name() == Some(key) {
                if led_to.is_directory() {
                    inside.bytes + inside.removed
                } else {
                    led_to.size.into()
                }
            } else {
                spares.insert((removed.inode, key.clone()));
                0
            };
            if removed.bytes != bytes {
                let what = removed.inode;
                faults.push(format!(
                    "{what} counts {} bytes and not {bytes} where it was removed",
                    removed.bytes
                ));
            }
            *counts.entry(removed.inode).or_default() += 1;
            expected.insert(keys::expiry(removed.until, key));
            let (directory, ..) = keys::parse_removed(key).unwrap();
            if !self.inodes.contains_key(&directory) {
                faults.push(format!(
                    "something was removed from {directory}, which is gone"
                ));
            }
        }
        if expected != self.expiries {
            faults.push("removed names go at other times than they say".to_owned());
        }
        if spares != self.spares {
            let listed = &self.spares;
            faults.push(format!(
                "removed names that do not count are {listed:?} and not {spares:?}"
            ));
        }
        for (inode, record) in self.own_inodes() {
            let count = counts.remove(inode).unwrap_or_default();
            if count != record.removed_names {
                faults.push(format!(
                    "{inode} counts {} removed names and has {count}",
                    record.removed_names
                ));
            }
            if record.links == 0 && record.removed_name().is_some() != (count > 0) {
                faults.push(format!("{inode} counts for none of its {count} removed names, or for one that it has not"));
            }
            if is_kept(record.parent) && !is_kept(*inode) && count != 1 {
                faults.push(format!("{inode} is kept for {count} removed names"));
            }
        }
        if !counts.is_empty() {
            faults.push(format!("removed names lead to {counts:?}, which are gone"));
        }
    }

    fn check_contents(&self, faults: &mut Vec<String>) {
        for (inode, record) in self.own_inodes() {
            let extents = self
                .extents
                .get(inode)
                .map(Vec::as_slice)
                .unwrap_or_default();
            let stored: u64 = extents.iter().map(|extent| extent.len).sum();
            if (extents.len() as u64, stored) != (record.extents, record.stored) {
                faults.push(format!(
                    "{inode} counts {} extents with {} bytes, has {} with {stored}",
                    record.extents,
                    record.stored,
                    extents.len()
                ));
            }
            if self.xattrs.get(inode).copied().unwrap_or(0) != record.xattr_names_len {
                faults.push(format!(
                    "{inode} counts {} bytes of attribute names",
                    record.xattr_names_len
                ));
            }
            // A purge deletes only the keys that the inode's record announces.
            if self.atimes.contains(inode) != record.flags.has(Flags::HAS_ATIME) {
                faults.push(format!("{inode} has an access time, or says it has"));
            }
            if self.trimmed.contains(inode) == record.trims.is_empty() {
                faults.push(format!("{inode} waits to be trimmed, or says it does"));
            }
            if self.fragmented.contains(inode) != record.flags.has(Flags::FRAGMENTED) {
                faults.push(format!("{inode} is listed as fragmented, or says it is"));
            }
            if self.periods.contains(inode) != record.undelete.is_some() {
                faults.push(format!("{inode} is listed with a period, or has one"));
            }
        }
        let with_parts = self
            .extents
            .keys()
            .chain(self.xattrs.keys())
            .chain(&self.atimes)
            .chain(&self.trimmed)
            .chain(&self.fragmented)
            .chain(&self.periods);
        for inode in with_parts.filter(|inode| !self.inodes.contains_key(inode)) {
            faults.push(format!("{inode} has parts and does not exist"));
        }
    }

    /// The usage counters equal a recount.
    fn check_usage(&self, faults: &mut Vec<String>) {
        let mut expected: BTreeMap<InodeId, UsageRecord> = BTreeMap::new();
        for (inode, record) in self.own_inodes() {
            let mut at = *inode;
            while let Some(parent) = self
                .inodes
                .get(&at)
                .map(|record| record.parent)
                .filter(|parent| *parent != at)
            {
                at = parent;
                let sum = expected.entry(parent).or_default();
                match record.kind {
                    FileKind::Directory => sum.directories += 1,
                    _ => {
                        (sum.files, sum.bytes) =
                            (sum.files + 1, sum.bytes + u128::from(record.size))
                    }
                }
            }
        }
        let mut kept_in = Vec::new();
        for (key, removed) in &self.removed {
            kept_in.push((keys::parse_removed(key).unwrap().0, removed.bytes));
        }
        for (inode, shadow) in self.inodes.iter().filter(|(_, record)| record.is_shadow()) {
            let inside = self.usage.get(inode).copied().unwrap_or_default();
            kept_in.extend(removed_from(shadow).map(|dir| (dir, inside.bytes + inside.removed)));
        }
        for (mut at, bytes) in kept_in {
            loop {
                expected.entry(at).or_default().removed += bytes;
                match self.inodes.get(&at).map(|record| record.parent) {
                    Some(parent) if parent != at => at = parent,
                    _ => break,
                }
            }
        }
        for inode in self.inodes.keys().chain(self.usage.keys()) {
            let expected = expected.get(inode).copied().unwrap_or_default();
            let kept = self.usage.get(inode).copied().unwrap_or_default();
            if expected != kept {
                faults.push(format!(
                    "the usage of {inode} is {kept:?} and not {expected:?}"
                ));
            }
        }
    }
}
