//! Runs one shard's halves of removing a tree, and of taking apart one that [spans shards](spanning_trees).

use super::directory::check_nothing_kept;
use super::halves::{
    self, find_named, find_own, find_removed, is_own, relink, remove_entry, skip_used_versions,
};
use crate::engine::audit;
use crate::engine::txn::Txn;
use crate::format::hidden::{hidden_directory, is_kept, kept_directory};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::shard_set::ShardSet;
use crate::format::step::{Entry, Target, TreeChange};
use crate::namespace::names::primary::{self, Charge};
use crate::namespace::names::{self, entry, links};
use crate::namespace::shadows::{self, require};
use crate::namespace::{retired_directories, spanning_trees, undelete};
use crate::ops::entries::remove_tree;
use crate::ops::history::snapshot;
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::FileKind;
use quarry_metaserver_store::Family;

pub(super) fn change(txn: &mut Txn<'_>, target: &Target, change: &TreeChange) -> OpResult<()> {
    match change {
        TreeChange::Hide {
            at,
            named_at,
            snapshots,
            bytes_elsewhere,
        } => {
            hide(txn, at, target, *named_at, *snapshots)?;
            if find_own(txn, target)?.is_some_and(|record| is_kept(record.parent)) {
                spanning_trees::set_bytes_elsewhere(txn, target.inode, Some(*bytes_elsewhere));
            }
            primary::start_sweep(txn, Charge::Exempt)
        }
        TreeChange::Expire => expire(txn, target),
        TreeChange::Purge { from, at } => purge(txn, (from, *at), target),
        TreeChange::Detach(at) => detach(txn, at, target),
        TreeChange::DropShadows => drop_shadows(txn, target),
    }
}

/// Moves the top of a tree, or its shadow, to a hidden directory.
pub(super) fn hide(
    txn: &mut Txn<'_>,
    at: &Entry,
    target: &Target,
    named_at: Version,
    snapshots: bool,
) -> OpResult<()> {
    let inode = target.inode;
    remove_entry(txn, at, inode)?;
    if target.shadows.contains(txn.shard()) {
        snapshot::leave_tree(txn, inode, snapshots)?;
        // Shadows copy the undelete periods, so all shards decide alike.
        let to = match remove_tree::kept_until(txn, at.parent, inode)? {
            Some(_) => Entry {
                parent: kept_directory(txn.shard()),
                name: keys::removed(at.parent, &at.name, txn.version()),
            },
            None => purged_at(txn, target),
        };
        return shadows::relocate(txn, inode, at, &to);
    }
    let Some(mut record) = find_named(txn, at, target)? else {
        return Ok(());
    };
    skip_used_versions(txn, at)?;
    let tree = (inode, &mut record);
    let (parent, name) = remove_tree::hide(txn, at.place(), named_at, tree, snapshots)?;
    let hidden = Entry { parent, name };
    add_hidden_entry(txn, &hidden, inode)?;
    links::relocate(txn, at.place(), hidden.place(), inode, &mut record)?;
    txn.put_inode(inode, &mut record)?;
    txn.audit("remove_tree", audit::Target::Name(at.place(), inode), &[]);
    Ok(())
}

fn expire(txn: &mut Txn<'_>, target: &Target) -> OpResult<()> {
    check_nothing_kept(txn, target.inode)?;
    let to = purged_at(txn, target);
    let Some(record) = find_own(txn, target)? else {
        return shadows::restore(txn, target.inode, &to);
    };
    // The tree may have been undeleted and removed again since the plan.
    let is_due = retired_directories::is_retired(txn.state(), target.inode);
    require(is_due.map_err(OpError::Broken)? && is_kept(record.parent))?;
    let (dir, name, at) = keys::parse_removed(&record.name).map_err(OpError::Broken)?;
    add_hidden_entry(txn, &to, target.inode)?;
    relink(txn, (&Entry::new(dir, name), at), &to, target)
}

fn purge(txn: &mut Txn<'_>, (from, at): (&Entry, Version), target: &Target) -> OpResult<()> {
    let inode = target.inode;
    if target.shadows.is_empty() {
        find_own(txn, target)?;
        let (key, _) = find_removed(txn, (from, at), inode)?;
        undelete::release(txn, &key)?;
    } else {
        let to = purged_at(txn, target);
        add_hidden_entry(txn, &to, inode)?;
        relink(txn, (from, at), &to, target)?;
    }
    if is_own(txn, inode) && !is_condemned(txn, from.parent)? {
        txn.audit("purge", audit::Target::Name(from.place(), inode), &[]);
    }
    Ok(())
}

fn detach(txn: &mut Txn<'_>, at: &Entry, target: &Target) -> OpResult<()> {
    require(is_condemned(txn, at.parent)?)?;
    if target.kind == FileKind::Directory {
        let to = purged_at(txn, target);
        remove_entry(txn, at, target.inode)?;
        add_hidden_entry(txn, &to, target.inode)?;
        return halves::relocate(txn, at, &to, target);
    }
    halves::remove(txn, at, target, Version(0), None)?;
    // The directory may have an undelete period of its own.
    let key = keys::removed(at.parent, &at.name, txn.version());
    if is_own(txn, target.inode) && txn.get_bytes(Family::Removed, &key)?.is_some() {
        undelete::release(txn, &key)?;
    }
    Ok(())
}

fn drop_shadows(txn: &mut Txn<'_>, target: &Target) -> OpResult<()> {
    let dir = target.inode;
    require(is_condemned(txn, dir)? && undelete::until_empty(txn, dir)?.is_none())?;
    let Some(mut record) = find_own(txn, target)? else {
        return shadows::delete(txn, dir);
    };
    require(record.entries == 0)?;
    record.set_shadowed_by(ShardSet::EMPTY);
    let from = Entry::new(record.parent, &record.name);
    let to = Entry::new(record.parent, &spanning_trees::hidden_name(dir, false));
    names::relocate(txn, from.place(), to.place(), dir, &mut record)?;
    txn.put_inode(dir, &mut record)
}

fn is_condemned(txn: &Txn<'_>, dir: InodeId) -> OpResult<bool> {
    let record = txn.find_ancestor(dir)?;
    Ok(record.as_ref().is_some_and(spanning_trees::is_condemned))
}

/// The place in this shard at which a directory or its shadow waits to be purged.
fn purged_at(txn: &Txn<'_>, target: &Target) -> Entry {
    Entry {
        parent: hidden_directory(txn.shard()),
        name: spanning_trees::hidden_name(target.inode, !target.shadows.is_empty()),
    }
}

/// Adds an entry to a hidden directory, if this shard owns `dir`. A shadow has no entry.
fn add_hidden_entry(txn: &mut Txn<'_>, at: &Entry, dir: InodeId) -> OpResult<()> {
    if !is_own(txn, dir) {
        return Ok(());
    }
    let mut hidden = txn.referred_inode(at.parent)?;
    entry::add(txn, at.place(), &mut hidden, dir, FileKind::Directory)?;
    txn.put_inode(at.parent, &mut hidden)
}
