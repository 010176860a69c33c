//! Finds the snapshots that hold an inode.
//!
//! These are its own snapshots if it is a directory, the snapshots that hold the directory of one of its names and were
//! taken after that name was linked, and the snapshots that held it through a former name, which its record lists.

use super::Table;
use crate::engine::txn::Txn;
use crate::format::keys;
use crate::format::op_error::OpResult;
use crate::format::records::{InodeRecord, NameRecord};
use quarry_common::ids::{InodeId, Version};
use quarry_metaserver_store::{Family, after_prefix};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

/// This many snapshots listed in an inode cost as much time and space as examining one name.
const PAST_OF_A_NAME: u64 = 16;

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
            return Ok(Holders::from(all));
        }
        let has_parent = record.links == 1 && record.parent != inode;
        let above = match has_parent {
            true => Holders::of_directory(txn, record.parent)?,
            false => Holders::default(),
        };
        Ok(below(&table, inode, record, above))
    }

    /// The snapshots that hold a directory.
    pub fn of_directory(txn: &mut Txn<'_>, directory: InodeId) -> OpResult<Holders> {
        let table = txn.snapshots()?;
        let (mut way, mut at) = (Vec::new(), directory);
        let mut holders = loop {
            if let Some(known) = txn.holders.get(&at) {
                break known.clone();
            }
            let record = txn.referred_ancestor(at)?;
            let (parent, is_top) = (record.parent, record.links == 0 || record.parent == at);
            way.push((at, record));
            if is_top {
                break Holders::default();
            }
            at = parent;
        };
        while let Some((inode, record)) = way.pop() {
            holders = below(&table, inode, &record, holders);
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

impl From<BTreeSet<Version>> for Holders {
    fn from(all: BTreeSet<Version>) -> Holders {
        Holders {
            list: all.into_iter().collect(),
            since: Version(0),
        }
    }
}

fn own_and_past(table: &Table, inode: InodeId, record: &InodeRecord) -> BTreeSet<Version> {
    let past = record.past.iter().copied().filter(|at| table.has(*at));
    past.chain(
        table
            .of(inode)
            .into_iter()
            .flat_map(|own| own.iter().copied()),
    )
    .collect()
}

/// The holders of an inode with at most one link, whose parent directory is held by `above`.
fn below(table: &Table, inode: InodeId, record: &InodeRecord, above: Holders) -> Holders {
    let above = above.after(record.linked_at);
    let has_past = record.past.iter().any(|at| table.has(*at));
    match table.of(inode) {
        None if !has_past => above,
        Some(own) if !has_past && above.is_empty() => Holders {
            list: own.clone(),
            since: Version(0),
        },
        _ => {
            let mut all = own_and_past(table, inode, record);
            all.extend(above.iter());
            Holders::from(all)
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
    let past = record.past.iter().copied().filter(|at| table.has(*at));
    let past: BTreeSet<Version> = past.chain(through.iter()).collect();
    record.past = past.into_iter().collect();
    txn.see_names(record.past.len() as u64 / PAST_OF_A_NAME);
    Ok(())
}
