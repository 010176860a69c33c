//! The directory's half of a change of names: the entry, its history, and the directory's counts and times.
//!
//! It runs in the directory's shard, and needs nothing of the inode but its id and kind.

use super::miscounted;
use crate::engine::history;
use crate::engine::txn::{Actor, Txn};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::records::{DentryRecord, InodeRecord};
use crate::namespace::subtrees;
use quarry_common::ids::{InodeId, Version};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{FileKind, Mover};
use quarry_metaserver_store::Family;

/// Adds an entry under a free name. The caller writes the directory's record.
pub fn add(
    txn: &mut Txn<'_>,
    at: Place<'_>,
    directory: &mut InodeRecord,
    inode: InodeId,
    kind: FileKind,
) -> OpResult<()> {
    count(txn, at.parent, directory, kind, 1)?;
    put_dentry(txn, at, inode, kind)
}

/// Removes an entry, and returns since when it has referred to its inode. The caller writes the directory's record.
pub fn remove(
    txn: &mut Txn<'_>,
    at: Place<'_>,
    directory: &mut InodeRecord,
    kind: FileKind,
) -> OpResult<Version> {
    count(txn, at.parent, directory, kind, -1)?;
    remove_dentry(txn, at)
}

/// Moves an entry to a free name, and writes both directories.
pub fn relocate(
    txn: &mut Txn<'_>,
    from: Place<'_>,
    to: Place<'_>,
    inode: InodeId,
    kind: FileKind,
) -> OpResult<()> {
    for (parent, change) in [(from.parent, -1), (to.parent, 1)] {
        let mut directory = txn.referred_inode(parent)?;
        count(txn, parent, &mut directory, kind, change)?;
        txn.put_inode(parent, &mut directory)?;
    }
    remove_dentry(txn, from)?;
    put_dentry(txn, to, inode, kind)
}

/// Records who has just given this name to an existing inode, if the directory is in this shard. S3's policies and
/// lifecycle rules select by name, and reach no further than that user's permissions.
pub(crate) fn record_mover(txn: &mut Txn<'_>, actor: &Actor<'_>, at: Place<'_>) -> OpResult<()> {
    if txn.level() < FeatureLevel::V4 || at.parent.shard() != txn.shard() {
        return Ok(());
    }
    // A mount for containers sends every request as a superuser, with the ids of the real caller.
    let caller = actor.caller;
    let uid = match caller.creates_as() {
        Some((uid, _)) => uid,
        None if subtrees::contains(txn.state(), caller, at.parent).map_err(OpError::Broken)? => {
            return Ok(());
        }
        None => caller.uid,
    };
    if let Some(mut dentry) = txn.dentry(at.parent, at.name)? {
        dentry.set_mover(Mover::User(uid));
        txn.put(Family::Dentries, keys::dentry(at.parent, at.name), &dentry);
    }
    Ok(())
}

fn put_dentry(txn: &mut Txn<'_>, at: Place<'_>, inode: InodeId, kind: FileKind) -> OpResult<()> {
    let mut dentry = DentryRecord {
        inode,
        kind,
        modified_at: txn.version(),
        filed: history::name_made(txn, at.parent, at.name)?,
    };
    if txn.level() >= FeatureLevel::V4 {
        dentry.set_mover(Mover::Unrestricted);
    }
    txn.put(Family::Dentries, keys::dentry(at.parent, at.name), &dentry);
    Ok(())
}

fn remove_dentry(txn: &mut Txn<'_>, at: Place<'_>) -> OpResult<Version> {
    let dentry = txn.dentry(at.parent, at.name)?;
    if let Some(dentry) = &dentry {
        history::name_removed(txn, at.parent, at.name, dentry)?;
    }
    txn.delete(Family::Dentries, keys::dentry(at.parent, at.name));
    Ok(dentry.map_or(Version(0), |dentry| dentry.modified_at))
}

/// Updates the counts and times of a directory that gains or loses an entry.
fn count(
    txn: &Txn<'_>,
    directory: InodeId,
    record: &mut InodeRecord,
    kind: FileKind,
    change: i64,
) -> OpResult<()> {
    let changed = |number: u64| {
        number
            .checked_add_signed(change)
            .ok_or_else(|| miscounted(directory))
    };
    record.entries = changed(record.entries)?;
    if kind == FileKind::Directory {
        record.subdirectories = changed(record.subdirectories)?;
    }
    record.mtime = txn.time();
    record.ctime = txn.time();
    record.data_version = txn.version();
    Ok(())
}
