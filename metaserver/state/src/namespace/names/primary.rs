//! Keeps the primary name of a file with hard links out of removed trees, as long as it has a name elsewhere.
//!
//! A file counts in the usage of the directory of its primary name. A tree is removed or undeleted without visiting its
//! files, so it is scanned for them: a small tree in the same command, and the rest of a large one by `Purge`. All of
//! this starts at feature level 3.
//!
//! A shard cannot walk a tree that spans shards, so it then *sweeps* all its files with hard links instead.

use super::miscounted;
use crate::engine::txn::Txn;
use crate::engine::usage::{UsageChange, parent_of};
use crate::format::data_records::Present;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{DentryRecord, InodeRecord, NameRecord, NumberRecord};
use crate::format::{hidden, keys};
use quarry_common::Result;
use quarry_common::ids::{InodeId, Version};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::FileKind;
use quarry_metaserver_store::{Family, KvRead, after_prefix, first_key};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// The prefix of the unfinished scans in `system`. The key in `dentries` at which a directory's scan continues follows.
const PREFIX: &[u8] = b"link_scan/";

/// The key in `system` of the inode id at which an unfinished sweep continues.
const SWEEP: &[u8] = b"link_sweep";

/// The limit on the names that a removal or undelete examines itself, because it delays all other commands.
const EXAMINED_AT_ONCE: u64 = 512;

/// One of several names of a file.
pub(super) struct Link {
    pub parent: InodeId,
    pub name: Vec<u8>,
    linked_at: Version,
}

/// Whether a quota may refuse the move of a file's usage.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Charge {
    Checked,
    /// The move follows from a deletion, so no quota refuses it.
    Exempt,
}

impl Link {
    /// Makes this the primary name. The caller writes the record.
    pub(super) fn promote(self, txn: &mut Txn<'_>, record: &mut InodeRecord, charge: Charge) {
        let usage = UsageChange::file(record.size);
        txn.usage().note_exempt(record.parent, usage.negated());
        match charge {
            Charge::Checked => txn.usage().note(self.parent, usage),
            Charge::Exempt => txn.usage().note_exempt(self.parent, usage),
        }
        (record.parent, record.name) = (self.parent, self.name);
        record.linked_at = self.linked_at;
    }

    /// A file's first name in `parent` or in a directory with a greater id.
    fn first_from(txn: &Txn<'_>, inode: InodeId, parent: InodeId) -> OpResult<Option<Link>> {
        let from = keys::name(inode, parent, b"");
        let to = after_prefix(&keys::inode(inode));
        let mut found = None;
        txn.scan::<NameRecord>(Family::Names, &from, to.as_deref(), |key, record| {
            let (_, parent, name) = keys::parse_name(key)?;
            found = Some(Link {
                parent,
                name: name.to_vec(),
                linked_at: record.linked_at,
            });
            Ok(ControlFlow::Break(()))
        })?;
        Ok(found)
    }
}

/// The best primary name: the first that is not in a removed tree, or else one in the last directory, which a purge
/// tends to reach last.
pub(super) fn successor(txn: &mut Txn<'_>, inode: InodeId) -> OpResult<Link> {
    let mut link = Link::first_from(txn, inode, InodeId(0))?.ok_or_else(|| miscounted(inode))?;
    while txn.level() >= FeatureLevel::V3
        && !is_live(txn, link.parent)?
        && let Some(next) = Link::first_from(txn, inode, InodeId(link.parent.0 + 1))?
    {
        txn.see_names(1);
        link = next;
    }
    Ok(link)
}

/// Replaces a primary name in a removed tree by a live name. Returns whether it did, and the record must be written.
pub(super) fn reassign(
    txn: &mut Txn<'_>,
    inode: InodeId,
    record: &mut InodeRecord,
    charge: Charge,
) -> OpResult<bool> {
    if txn.level() < FeatureLevel::V3 || record.links <= 1 || is_live(txn, record.parent)? {
        return Ok(false);
    }
    let link = successor(txn, inode)?;
    let is_better = is_live(txn, link.parent)?;
    if is_better {
        link.promote(txn, record, charge);
    }
    Ok(is_better)
}

/// Whether a directory is `/` or below it. A loop, which only a damaged state has, is not.
fn is_live(txn: &Txn<'_>, mut dir: InodeId) -> OpResult<bool> {
    let mut seen = BTreeSet::new();
    while seen.insert(dir)
        && let Some(parent) = parent_of(txn, dir)?
    {
        dir = parent;
    }
    Ok(dir == InodeId::ROOT)
}

/// Starts a scan if the directory, which has just moved out of `from`, has left the live tree or returned to it.
pub(super) fn follow_directory(
    txn: &mut Txn<'_>,
    from: InodeId,
    dir: InodeId,
    record: &mut InodeRecord,
) -> OpResult<()> {
    let to = record.parent;
    if txn.level() < FeatureLevel::V3 || txn.is_planning() {
        return Ok(());
    }
    let charge = match (is_live(txn, from)?, is_live(txn, to)?) {
        (true, false) => Charge::Exempt,
        (false, true) => Charge::Checked,
        _ => return Ok(()),
    };
    let any_link = first_key(txn.state(), Family::Names, b"").map_err(OpError::Broken)?;
    if any_link.is_none() {
        return Ok(());
    }
    // The scan walks up through this directory.
    txn.put_inode(dir, record)?;
    // An exchange holds the record of its other inode, which a scan could outdate.
    let is_rename = !hidden::is_hidden(from) && !hidden::is_hidden(to);
    let until = if is_rename { 0 } else { EXAMINED_AT_ONCE };
    scan(txn, keys::dentry(dir, b""), until, charge)
}

/// Whether a scan is unfinished.
pub(crate) fn has_scans(state: &dyn KvRead) -> Result<bool> {
    Ok(first_key(state, Family::System, PREFIX)?.is_some()
        || state.get(Family::System, SWEEP)?.is_some())
}

/// Continues the unfinished scans until `left` names are examined.
pub(crate) fn continue_scans(txn: &mut Txn<'_>, left: &mut usize) -> OpResult<()> {
    let until = txn.names_seen() + *left as u64;
    while txn.names_seen() < until
        && let Some(key) =
            first_key(txn.state(), Family::System, PREFIX).map_err(OpError::Broken)?
    {
        let start = key[PREFIX.len()..].to_vec();
        txn.delete(Family::System, key);
        scan(txn, start, until, Charge::Exempt)?;
    }
    if let Some(NumberRecord(next)) = txn.get(Family::System, SWEEP)? {
        sweep(txn, InodeId(next), until, Charge::Exempt)?;
    }
    *left = until.saturating_sub(txn.names_seen()) as usize;
    Ok(())
}

/// Starts a sweep, after a tree that spans shards has left the live tree or returned to it.
pub(crate) fn start_sweep(txn: &mut Txn<'_>, charge: Charge) -> OpResult<()> {
    // The walk from the tree's top may have used the first half.
    sweep(txn, InodeId(0), 2 * EXAMINED_AT_ONCE, charge)
}

/// Examines the files with hard links from `next` on, until the command has seen `until` names, and stores the rest.
fn sweep(txn: &mut Txn<'_>, mut next: InodeId, until: u64, charge: Charge) -> OpResult<()> {
    while txn.names_seen() < until {
        let mut found = None;
        txn.scan::<NameRecord>(Family::Names, &keys::inode(next), None, |key, _| {
            found = Some(keys::parse_name(key)?.0);
            Ok(ControlFlow::Break(()))
        })?;
        let Some(inode) = found else {
            txn.delete(Family::System, SWEEP.to_vec());
            return Ok(());
        };
        txn.see_names(1);
        if let Some(mut record) = txn.find_inode(inode)?
            && reassign(txn, inode, &mut record, charge)?
        {
            txn.put_inode(inode, &mut record)?;
        }
        next = InodeId(inode.0 + 1);
    }
    txn.put(Family::System, SWEEP.to_vec(), &NumberRecord(next.0));
    Ok(())
}

/// Scans a tree depth first from a key in `dentries`, until the command has seen `until` names, and stores the rest.
fn scan(txn: &mut Txn<'_>, start: Vec<u8>, until: u64, charge: Charge) -> OpResult<()> {
    let mut cursors = vec![start];
    while txn.names_seen() < until
        && let Some(cursor) = cursors.pop()
    {
        txn.see_names(1);
        let (dir, _) = keys::parse_dentry(&cursor).map_err(OpError::Broken)?;
        let end = after_prefix(&keys::inode(dir));
        let mut entry = None;
        txn.scan::<DentryRecord>(Family::Dentries, &cursor, end.as_deref(), |key, dentry| {
            cursors.push([key, &[0]].concat());
            entry = Some(dentry);
            Ok(ControlFlow::Break(()))
        })?;
        // A sweep covers the files beyond a remote entry.
        let Some(entry) = entry.filter(|entry| entry.inode.shard() == dir.shard()) else {
            continue;
        };
        if entry.kind == FileKind::Directory {
            cursors.push(keys::dentry(entry.inode, b""));
        } else if let Some(mut record) = txn.find_inode(entry.inode)?
            // This searches the names of a file once, however many of them a removed tree has.
            && record.links > 1
            && (record.parent == dir || is_live(txn, dir)?)
            && reassign(txn, entry.inode, &mut record, charge)?
        {
            txn.put_inode(entry.inode, &mut record)?;
        }
    }
    for cursor in cursors {
        txn.put(Family::System, [PREFIX, &cursor].concat(), &Present);
    }
    Ok(())
}
