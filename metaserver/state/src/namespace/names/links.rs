//! The inode's half of a change of names: its link count, its primary name, the snapshots that hold it, usage, and its
//! removed names.
//!
//! It runs in the inode's shard, where the directory may be a shadow. The caller writes the inode's record.

use super::miscounted;
use super::primary::{self, Charge};
use crate::engine::history;
use crate::engine::txn::Txn;
use crate::engine::usage::{self, UsageChange};
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::records::{InodeRecord, NameRecord};
use crate::format::refusal::{Refusal, Subject};
use crate::format::{hidden, keys};
use crate::namespace::{cursors, quota, retired_directories, subtrees, undelete};
use quarry_common::Code;
use quarry_common::ids::{InodeId, Version};
use quarry_common::limits::LINKS_MAX;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::FileKind;
use quarry_metaserver_store::Family;

/// Gives an inode its first name or another one.
///
/// # Errors
/// `TooManyLinks` beyond the limit, and `CrossDevice` if one of several names would be in another shard or quota.
pub fn add(
    txn: &mut Txn<'_>,
    at: Place<'_>,
    inode: InodeId,
    record: &mut InodeRecord,
) -> OpResult<()> {
    if record.links >= LINKS_MAX {
        let file = Subject::of(record);
        return Err(Refusal::TooManyLinks { file }.into());
    }
    let linked_at = txn.version();
    if record.links == 0 {
        undelete::make_spare(txn, inode, record)?;
        record.parent = at.parent;
        subtrees::set_last_directory(txn, record, None);
        record.name = at.name.to_vec();
        record.linked_at = linked_at;
        txn.usage().note(at.parent, own_usage(record));
    } else {
        if at.parent.shard() != inode.shard() || record.parent.shard() != inode.shard() {
            return Err(links_across_shards(inode, record));
        }
        if record.links == 1 {
            let first = keys::name(inode, record.parent, &record.name);
            let linked_at = record.linked_at;
            txn.put(Family::Names, first, &NameRecord { linked_at });
        }
        let name = keys::name(inode, at.parent, at.name);
        txn.put(Family::Names, name, &NameRecord { linked_at });
    }
    record.links += 1;
    primary::reassign(txn, inode, record, Charge::Checked)?;
    quota::check_link(txn, record, at.parent)?;
    record.ctime = txn.time();
    Ok(())
}

/// Takes a name, which it has had since `named_at`, from a file or an empty directory. An inode without another name
/// becomes an orphan, unless undelete keeps it. The name is kept at least until `kept_until`.
///
/// # Errors
/// `NotEmpty` for a directory that has snapshots.
pub fn remove(
    txn: &mut Txn<'_>,
    from: Place<'_>,
    inode: InodeId,
    record: &mut InodeRecord,
    named_at: Version,
    kept_until: Option<Nanos>,
) -> OpResult<()> {
    let Place { parent, name } = from;
    if record.is_directory()
        && txn.snapshots()?.of(inode).is_some()
        && let count @ 1.. = cursors::remove_with(txn, inode, name)?.len()
    {
        return Err(OpError::Refused(history::has_snapshots(name, count)));
    }
    let linked_at = linked_at(txn, inode, record, from)?;
    history::leave(txn, parent, linked_at, record)?;
    let mut until = undelete::until(txn, parent)?.max(kept_until);
    // A removed tree is purged together with its earlier removed names.
    if record.is_directory() && parent != hidden::hidden_directory(inode.shard()) {
        until = until.max(undelete::until_empty(txn, inode)?);
    }
    record.ctime = txn.time();
    record.links = record
        .links
        .checked_sub(1)
        .ok_or_else(|| miscounted(inode))?;
    if record.links == 0 {
        let bytes = if record.is_directory() {
            txn.handle_moved(inode);
            usage::remove_directory(txn, inode, parent)?;
            usage::kept_for(txn, inode)?
        } else {
            txn.usage().note(parent, own_usage(record).negated());
            record.size.into()
        };
        record.parent = inode;
        subtrees::set_last_directory(txn, record, Some(parent));
        record.name.clear();
        record.orphaned_at = Some(txn.version());
        match until {
            Some(until) => {
                let times = (named_at, until);
                record.name = undelete::keep(txn, from, (inode, record), times, Some(bytes));
            }
            // Another name that it has lost can still be restored.
            None if record.removed_names > 0 => undelete::count_for_spare(txn, inode, record)?,
            None if !record.shadowed_by().is_empty() => retired_directories::retire(txn, inode),
            None => txn.make_orphan(inode, record),
        }
        return Ok(());
    }
    if let Some(until) = until {
        undelete::keep(txn, from, (inode, record), (named_at, until), None);
    }
    txn.delete(Family::Names, keys::name(inode, parent, name));
    let was_primary = record.parent == parent && record.name == name;
    if was_primary || record.links == 1 {
        let other = primary::successor(txn, inode)?;
        if record.links == 1 {
            txn.delete(Family::Names, keys::name(inode, other.parent, &other.name));
        }
        if was_primary {
            other.promote(txn, record, Charge::Exempt);
        }
    }
    Ok(())
}

/// Moves a name of an inode. Within one directory, the same snapshots hold it as before.
///
/// # Errors
/// `CrossDevice` if one of several names would move to another shard, or below a quota that does not count the file.
pub fn relocate(
    txn: &mut Txn<'_>,
    from: Place<'_>,
    to: Place<'_>,
    inode: InodeId,
    record: &mut InodeRecord,
) -> OpResult<()> {
    let mut linked_at = linked_at(txn, inode, record, from)?;
    if from.parent != to.parent {
        history::leave(txn, from.parent, linked_at, record)?;
        linked_at = txn.version();
    }
    if record.links > 1 {
        if to.parent.shard() != inode.shard() {
            return Err(links_across_shards(inode, record));
        }
        txn.delete(Family::Names, keys::name(inode, from.parent, from.name));
        let name = keys::name(inode, to.parent, to.name);
        txn.put(Family::Names, name, &NameRecord { linked_at });
    }
    if record.parent == from.parent && record.name == from.name {
        if record.is_directory() {
            txn.handle_moved(inode);
            usage::move_directory(txn, inode, from.parent, to.parent)?;
        } else {
            move_usage(txn, record, from.parent, to.parent);
        }
        record.parent = to.parent;
        record.name = to.name.to_vec();
        record.linked_at = linked_at;
    }
    record.ctime = txn.time();
    if from.parent == to.parent {
        return Ok(());
    }
    if record.is_directory() {
        return primary::follow_directory(txn, from.parent, inode, record);
    }
    primary::reassign(txn, inode, record, Charge::Checked)?;
    quota::check_link(txn, record, to.parent)
}

fn links_across_shards(inode: InodeId, record: &InodeRecord) -> OpError {
    let file = Subject::of(record);
    let shard = inode.shard();
    let text = format!(
        "{file} is stored in shard {shard}, and can have several names only in directories of that \
         shard: copy it instead"
    );
    OpError::refused(Code::CrossDevice, text)
}

/// When an inode came into a directory by one of its names.
fn linked_at(
    txn: &Txn<'_>,
    inode: InodeId,
    record: &InodeRecord,
    at: Place<'_>,
) -> OpResult<Version> {
    if record.links <= 1 {
        return Ok(record.linked_at);
    }
    let key = keys::name(inode, at.parent, at.name);
    let found: Option<NameRecord> = txn.get(Family::Names, &key)?;
    Ok(found.ok_or_else(|| miscounted(inode))?.linked_at)
}

/// An inode's share in the usage of the directory of its primary name.
fn own_usage(record: &InodeRecord) -> UsageChange {
    match record.kind {
        FileKind::Directory => UsageChange::DIRECTORY,
        _ => UsageChange::file(record.size),
    }
}

fn move_usage(txn: &mut Txn<'_>, record: &InodeRecord, from: InodeId, to: InodeId) {
    if from != to {
        txn.usage().note(from, own_usage(record).negated());
        txn.usage().note(to, own_usage(record));
    }
}
