//! Finds the snapshots that hold an inode.
//!
//! These are its own snapshots if it is a directory, the snapshots that hold the directory of one of its names and were
//! taken after that name was linked, and the snapshots that held it through a former name, which its record lists.

use super::Table;
use crate::engine::txn::Txn;
use crate::format::keys;
use crate::format::op_error::OpResult;
use crate::format::records::{Flags, InodeRecord, NameRecord};
use quarry_common::ids::{InodeId, Version};
use quarry_common::version::FeatureLevel;
use quarry_metaserver_store::{Family, after_prefix};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

/// The number of an inode's past snapshots that take as long to examine as one name.
const SNAPSHOTS_PER_NAME: u64 = 16;

/// The snapshots of a list that are not older than a given version. Everything below one directory shares its list.
#[derive(Clone, Debug)]
pub struct Holders {
    list: Arc<[Version]>,
    since: Version,
}

impl Default for Holders {
    fn default() -> Holders {
        Holders {
            list: Arc::from([]),
            since: Version(0),
        }
    }
}

impl Holders {
    /// The snapshots that hold an inode, given its record.
    pub fn of(txn: &mut Txn<'_>, inode: InodeId, record: &InodeRecord) -> OpResult<Holders> {
        let table = txn.snapshots()?;
        if table.newest().is_none() {
            return Ok(Holders::default());
        }
        if record.links > 1 {
            txn.see_names(record.links.into());
            // Merge each distinct list once, from its earliest link: there may be many links, and most directories
            // share a list.
            let mut through: BTreeMap<*const Version, Holders> = BTreeMap::new();
            for (parent, linked_at) in names(txn, inode)? {
                let some = Holders::of_directory(txn, parent)?.after(linked_at);
                let since = some.since;
                let known = through.entry(some.list.as_ptr()).or_insert(some);
                known.since = known.since.min(since);
            }
            let mut all = own_and_past(&table, inode, record);
            through.values().for_each(|some| all.extend(some.iter()));
            return Ok(exactly(&table, txn.level(), all));
        }
        let has_parent = record.links == 1 && record.parent != inode;
        let above = if has_parent {
            Holders::of_directory(txn, record.parent)?
        } else {
            Holders::default()
        };
        Ok(below(&table, txn.level(), inode, record, above))
    }

    /// The snapshots that hold a directory.
    pub fn of_directory(txn: &mut Txn<'_>, directory: InodeId) -> OpResult<Holders> {
        let table = txn.snapshots()?;
        let mut way = Vec::new();
        let mut at = directory;
        let mut holders = loop {
            if let Some(known) = txn.holders.get(&at) {
                break known.clone();
            }
            let record = txn.referred_ancestor(at)?;
            let parent = record.parent;
            let is_top = record.links == 0 || record.parent == at;
            way.push((at, record));
            if is_top {
                break Holders::default();
            }
            at = parent;
        };
        while let Some((inode, record)) = way.pop() {
            holders = below(&table, txn.level(), inode, &record, holders);
            txn.holders.insert(inode, holders.clone());
        }
        Ok(holders)
    }

    /// Keeps only the snapshots that were taken after `version`.
    pub fn after(mut self, version: Version) -> Holders {
        self.since = self.since.max(Version(version.0.saturating_add(1)));
        self
    }

    /// The shared list. Only its snapshots from [`Holders::since`] on hold the inode.
    pub fn list(&self) -> &Arc<[Version]> {
        &self.list
    }

    /// The lowest version at which a snapshot in the list holds the inode.
    pub fn since(&self) -> Version {
        self.since
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.list.last().is_none_or(|newest| *newest < self.since)
    }

    fn iter(&self) -> impl Iterator<Item = Version> {
        let first = self.list.partition_point(|at| *at < self.since);
        self.list[first..].iter().copied()
    }
}

/// The holders that are exactly `all`.
///
/// From level 4 on, the list also has the older snapshots of the same directories. Files of different ages then share a
/// cover, instead of storing a list each.
fn exactly(table: &Table, level: FeatureLevel, all: BTreeSet<Version>) -> Holders {
    let mut list = Vec::new();
    let mut since = Version(0);
    if let Some(oldest) = all.first().filter(|_| level >= FeatureLevel::V4) {
        since = *oldest;
        let directories: BTreeSet<_> = all.iter().filter_map(|at| table.directory(*at)).collect();
        for own in directories.into_iter().filter_map(|dir| table.of(dir)) {
            list.extend(own.iter().take_while(|at| **at < since));
        }
        list.sort_unstable();
    }
    list.extend(all);
    let list = list.into();
    Holders { list, since }
}

/// The existing snapshots that hold an inode through former names.
fn past(table: &Table, record: &InodeRecord) -> impl Iterator<Item = Version> {
    let ranges = record.past_ranges();
    ranges.flat_map(|range| table.within(range)).copied()
}

fn own_and_past(table: &Table, inode: InodeId, record: &InodeRecord) -> BTreeSet<Version> {
    let own = table.of(inode).map_or(&[][..], |own| own);
    past(table, record).chain(own.iter().copied()).collect()
}

/// The holders of an inode with at most one link, whose parent directory is held by `above`.
fn below(
    table: &Table,
    level: FeatureLevel,
    inode: InodeId,
    record: &InodeRecord,
    above: Holders,
) -> Holders {
    let above = above.after(record.linked_at);
    let has_past = past(table, record).next().is_some();
    match table.of(inode) {
        None if !has_past => above,
        Some(own) if !has_past && above.is_empty() => Holders {
            list: own.clone(),
            since: Version(0),
        },
        _ => {
            let mut all = own_and_past(table, inode, record);
            all.extend(above.iter());
            exactly(table, level, all)
        }
    }
}

/// The parent directory and link version of each name of a hard-linked inode.
fn names(txn: &Txn<'_>, inode: InodeId) -> OpResult<Vec<(InodeId, Version)>> {
    let prefix = keys::inode(inode);
    let mut names = Vec::new();
    txn.scan(
        Family::Names,
        &prefix,
        after_prefix(&prefix).as_deref(),
        |key, name: NameRecord| {
            names.push((keys::parse_name(key)?.1, name.linked_at));
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(names)
}

/// Called when an inode loses a name that was linked into `directory` at `linked_at`. Adds the snapshots that hold the
/// inode through that name to `record.past`, so that they keep holding it.
pub fn leave(
    txn: &mut Txn<'_>,
    directory: InodeId,
    linked_at: Version,
    record: &mut InodeRecord,
) -> OpResult<()> {
    let table = txn.snapshots()?;
    if table.newest().is_none_or(|newest| newest < linked_at) && record.past.is_empty() {
        return Ok(());
    }
    let through = Holders::of_directory(txn, directory)?.after(linked_at);
    let all: BTreeSet<Version> = past(&table, record).chain(through.iter()).collect();
    txn.see_names(all.len() as u64 / SNAPSHOTS_PER_NAME);
    if txn.level() >= FeatureLevel::V4 || record.flags.has(Flags::PAST_RANGES) {
        record.set_past_ranges(&table.ranges(&all));
    } else {
        record.past = all.into_iter().collect();
    }
    Ok(())
}
