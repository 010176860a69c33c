//! Creates, moves and deletes the shadows of foreign directories.
//!
//! A shadow is an inode record with only what walks to the root need: the parent, the name, the undelete period, the
//! quota, and the fields that decide which snapshots hold it. It has no history, no entries and no permissions. Each
//! shard keeps its own `linked_at` and `past`, because they refer to its own versions and to the snapshots that it has
//! recorded.
//!
//! A shard that holds a directory, as its owner or as a shadow, holds every directory above it.

use super::quota;
use crate::engine::history;
use crate::engine::txn::Txn;
use crate::engine::usage::{self, UsageChange, removed_from};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{Flags, InodeRecord};
use crate::format::step::{Ancestor, Entry};
use crate::format::{hidden, keys};
use quarry_common::ids::{Gid, InodeId, ShardId, Uid, Version};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::quota::{Quota, QuotaChange};
use quarry_common::{Code, Result};
use quarry_metaserver_store::Family;

/// Runs this shard's part of giving `shard` shadows of `ancestors`.
pub(crate) fn add(txn: &mut Txn<'_>, shard: ShardId, ancestors: &[Ancestor]) -> OpResult<()> {
    for ancestor in ancestors {
        if ancestor.dir.shard() == txn.shard() {
            note_shadow(txn, ancestor, shard)?;
        } else if shard == txn.shard() {
            create(txn, ancestor)?;
        }
    }
    Ok(())
}

/// Adds a shard to those that shadow a directory, which must still be as the new shadow will show it.
pub(crate) fn note_shadow(txn: &mut Txn<'_>, ancestor: &Ancestor, shard: ShardId) -> OpResult<()> {
    let mut record = txn.find_ancestor(ancestor.dir)?.ok_or_else(outdated)?;
    require(is_named(&record, &ancestor.at) && record.undelete == ancestor.undelete)?;
    require(record.quota() == ancestor.quota)?;
    // A batch cannot remove a directory that has shadows.
    txn.tracked().note_inode(ancestor.dir, &record);
    record.set_shadowed_by(record.shadowed_by().with(shard));
    // Clients and snapshots see no change, so the record keeps its version.
    txn.put(Family::Inodes, keys::inode(ancestor.dir), &record);
    Ok(())
}

fn create(txn: &mut Txn<'_>, ancestor: &Ancestor) -> OpResult<()> {
    if txn.find_ancestor(ancestor.dir)?.is_some() {
        return Ok(());
    }
    if ancestor.dir != InodeId::ROOT {
        check_held(txn, ancestor.at.parent)?;
    }
    let mut shadow = InodeRecord::new(FileKind::Directory, 0, Uid(0), Gid(0), Version(0), Nanos(0));
    shadow.flags.set(Flags::SHADOW, true);
    shadow.undelete = ancestor.undelete;
    quota::store(txn, ancestor.dir, &mut shadow, ancestor.quota);
    // No older snapshot holds an inode of this shard through it, so `past` starts empty.
    enter(txn, &mut shadow, &ancestor.at);
    txn.put(Family::Inodes, keys::inode(ancestor.dir), &shadow);
    Ok(())
}

/// Refuses a directory of which this shard has neither the record nor a shadow, or that was removed.
pub(crate) fn check_held(txn: &Txn<'_>, dir: InodeId) -> OpResult<()> {
    let record = txn.find_ancestor(dir)?;
    require(record.is_some_and(|record| record.is_directory() && record.links > 0))
}

/// Whether this is the only name of an inode or shadow.
pub(crate) fn is_named(record: &InodeRecord, at: &Entry) -> bool {
    record.links == 1 && record.parent == at.parent && record.name == at.name
}

/// Follows a rename of the directory, or its move to a hidden directory.
pub(crate) fn relocate(txn: &mut Txn<'_>, dir: InodeId, from: &Entry, to: &Entry) -> OpResult<()> {
    let mut shadow = find(txn, dir)?;
    require(is_named(&shadow, from))?;
    if from.parent == to.parent {
        shadow.name.clone_from(&to.name);
    } else {
        let inside = leave(txn, dir, &mut shadow)?;
        enter(txn, &mut shadow, to);
        txn.usage().note(to.parent, inside);
        if hidden::is_kept(to.parent) {
            let kept = kept_bytes(txn, dir)?;
            txn.usage().note(from.parent, kept);
        }
    }
    write(txn, dir, &shadow);
    Ok(())
}

/// Follows the removal of the directory. `is_kept` says that entries can still be undeleted from it.
pub(crate) fn remove(txn: &mut Txn<'_>, dir: InodeId, from: &Entry, is_kept: bool) -> OpResult<()> {
    let mut shadow = find(txn, dir)?;
    require(is_named(&shadow, from))?;
    if txn.level() >= FeatureLevel::V5 {
        // The owner refuses the removal unless they all belong to cursors.
        let snapshots = txn.snapshots()?.of(dir).cloned().unwrap_or_default();
        for at in snapshots.iter() {
            history::erase(txn, dir, *at)?;
        }
    }
    leave(txn, dir, &mut shadow)?;
    (shadow.links, shadow.parent, shadow.name) = (0, dir, Vec::new());
    if is_kept {
        shadow.name = keys::removed(from.parent, &from.name, txn.version());
        let kept = kept_bytes(txn, dir)?;
        txn.usage().note(from.parent, kept);
    }
    write(txn, dir, &shadow);
    Ok(())
}

/// Follows the undelete of the directory.
pub(crate) fn restore(txn: &mut Txn<'_>, dir: InodeId, to: &Entry) -> OpResult<()> {
    let mut shadow = find_removed(txn, dir)?;
    enter(txn, &mut shadow, to);
    let inside = usage::stored(txn, dir)?;
    txn.usage().note(to.parent, inside.into());
    write(txn, dir, &shadow);
    Ok(())
}

/// Follows a change of the directory's undelete period.
pub(crate) fn set_period(txn: &mut Txn<'_>, dir: InodeId, seconds: Option<u32>) -> OpResult<()> {
    let mut shadow = find(txn, dir)?;
    shadow.undelete = seconds;
    txn.periods.clear();
    txn.put(Family::Inodes, keys::inode(dir), &shadow);
    Ok(())
}

/// Follows a change of the directory's quota.
pub(crate) fn set_quota(txn: &mut Txn<'_>, dir: InodeId, change: QuotaChange) -> OpResult<()> {
    let mut shadow = find(txn, dir)?;
    let changed = shadow.quota().changed(change);
    quota::store(txn, dir, &mut shadow, changed);
    txn.put(Family::Inodes, keys::inode(dir), &shadow);
    Ok(())
}

/// Deletes the shadow of a removed directory.
pub(crate) fn delete(txn: &mut Txn<'_>, dir: InodeId) -> OpResult<()> {
    let mut shadow = find_removed(txn, dir)?;
    quota::store(txn, dir, &mut shadow, Quota::NONE);
    txn.forget_derived();
    txn.delete(Family::Usage, keys::inode(dir));
    txn.delete(Family::Inodes, keys::inode(dir));
    Ok(())
}

pub(crate) fn find(txn: &Txn<'_>, dir: InodeId) -> OpResult<InodeRecord> {
    let record = txn.find_ancestor(dir)?;
    record.filter(InodeRecord::is_shadow).ok_or_else(outdated)
}

/// Finds the shadow of a removed directory or tree, and stops counting its bytes where it was removed.
fn find_removed(txn: &mut Txn<'_>, dir: InodeId) -> OpResult<InodeRecord> {
    let mut shadow = find(txn, dir)?;
    if shadow.links > 0 {
        require(hidden::is_hidden(shadow.parent))?;
        leave(txn, dir, &mut shadow)?;
    }
    if let Some(from) = removed_from(&shadow) {
        let kept = kept_bytes(txn, dir)?;
        txn.usage().note(from, kept.negated());
    }
    Ok(shadow)
}

fn kept_bytes(txn: &Txn<'_>, dir: InodeId) -> OpResult<UsageChange> {
    let bytes = usage::kept_for(txn, dir)?;
    Ok(UsageChange::removed(bytes.cast_signed()))
}

/// Takes a shadow out of its parent, and returns the usage below it. Only its owner counts the directory itself.
fn leave(txn: &mut Txn<'_>, dir: InodeId, shadow: &mut InodeRecord) -> OpResult<UsageChange> {
    let (parent, linked_at) = (shadow.parent, shadow.linked_at);
    history::leave(txn, parent, linked_at, shadow)?;
    let inside = UsageChange::from(usage::stored(txn, dir)?);
    txn.usage().note(parent, inside.negated());
    Ok(inside)
}

fn enter(txn: &Txn<'_>, shadow: &mut InodeRecord, at: &Entry) {
    (shadow.links, shadow.parent) = (1, at.parent);
    shadow.name.clone_from(&at.name);
    shadow.linked_at = txn.version();
}

fn write(txn: &mut Txn<'_>, dir: InodeId, shadow: &InodeRecord) {
    txn.handle_moved(dir);
    txn.forget_derived();
    txn.put(Family::Inodes, keys::inode(dir), shadow);
}

/// The refusal of a step whose plan no longer fits the state. The coordinator then plans again.
pub(crate) fn outdated() -> OpError {
    let text = "the namespace changed while the transaction across shards was being planned";
    OpError::refused(Code::Changed, text)
}

pub(crate) fn require(still_holds: bool) -> Result<(), OpError> {
    still_holds.then_some(()).ok_or_else(outdated)
}
