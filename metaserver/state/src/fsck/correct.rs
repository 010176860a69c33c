//! The command that corrects wrong counts.
//!
//! A correction is a difference, not a value. Ordinary commands change a count together with its records, so its error
//! stays the same between the recount and this command. A generation number keeps a difference from applying twice.
//!
//! The state may be damaged in any way here, and must not stop the state machine: a correction that does not fit is
//! skipped.

use crate::contents::chunks;
use crate::engine::txn::Txn;
use crate::engine::usage::{self, UsageChange};
use crate::format::data_records::Present;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{DentryRecord, InodeRecord};
use quarry_common::Code;
use quarry_common::ids::{ChunkId, InodeId, PoolId};
use quarry_common::wire::meta::fsck::{Count, Subject};
use quarry_metaserver_store::{Family, read_all};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The corrections of one recount.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Corrections {
    /// How many such commands had been applied to the state that was recounted.
    pub generation: u64,
    /// The corrections.
    pub list: Vec<Correction>,
}

/// A change to one count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Correction {
    /// The owner of the count.
    pub subject: Subject,
    /// Which count it is.
    pub count: Count,
    /// The amount to add.
    pub change: i128,
}

/// `CorrectCounts`. Fails with `Stale` if counts were corrected since the recount.
pub fn correct(txn: &mut Txn<'_>, corrections: &Corrections) -> OpResult<()> {
    let generation = txn.number(SystemKey::CountCorrections)?;
    if generation != corrections.generation {
        let text = "counts were corrected since this recount: run 'quarry fsck' again";
        return Err(OpError::refused(Code::Stale, text));
    }
    txn.set_number(SystemKey::CountCorrections, generation + 1);
    for correction in &corrections.list {
        correct_one(txn, correction)?;
    }
    Ok(())
}

/// Applies a correction, and returns whether it fitted.
pub(super) fn correct_one(txn: &mut Txn<'_>, correction: &Correction) -> OpResult<bool> {
    let Correction { count, change, .. } = *correction;
    match (correction.subject, count) {
        (Subject::Cluster, Count::UnreferencedChunks) => {
            number(txn, SystemKey::UnreferencedChunks, change)
        }
        (Subject::Cluster, Count::PendingDeletes) => number(txn, SystemKey::DoomedChunks, change),
        (Subject::Chunk(pool, id), Count::References) => chunk(txn, (pool, id), change, 0),
        (Subject::Chunk(pool, id), Count::ReferencedBytes) => chunk(txn, (pool, id), 0, change),
        (Subject::Inode(inode), Count::KeptBytes) => kept_bytes(txn, inode, change),
        (Subject::Inode(inode), _) => match usage_change(count, change) {
            Some(change) => note_usage(txn, inode, change),
            None => inode_field(txn, inode, count, change),
        },
        _ => Ok(false),
    }
}

/// `value + change`, if the sum fits the type.
fn changed<T: Into<i128> + TryFrom<i128>>(value: T, change: i128) -> Option<T> {
    let value: i128 = value.into();
    T::try_from(value.checked_add(change)?).ok()
}

fn number(txn: &mut Txn<'_>, key: SystemKey, change: i128) -> OpResult<bool> {
    let Some(value) = changed(txn.number(key)?, change) else {
        return Ok(false);
    };
    txn.set_number(key, value);
    Ok(true)
}

fn chunk(
    txn: &mut Txn<'_>,
    (pool, id): (PoolId, ChunkId),
    references: i128,
    bytes: i128,
) -> OpResult<bool> {
    let Some(mut record) = chunks::find(txn, pool, id)? else {
        return Ok(false);
    };
    let (Some(references), Some(bytes)) = (
        changed(record.references, references),
        changed(record.referenced, bytes),
    ) else {
        return Ok(false);
    };
    if references == 0 && record.references > 0 && record.is_target() {
        // Its source's record may be the lost one, in which case files still need these bytes.
        return Ok(false);
    }
    // The replicas of a forwarded chunk are garbage whatever its count is.
    let is_needed = references > 0 && record.forwarded_to().is_none();
    let unreferenced = keys::system(SystemKey::Unreferenced(pool, id));
    let is_listed = txn.get_bytes(Family::System, &unreferenced)?.is_some();
    if references == 0 && record.references > 0 && !is_listed {
        // Garbage collection takes it from here, with its own conditions and its grace period.
        txn.put(Family::System, unreferenced, &Present);
        number(txn, SystemKey::UnreferencedChunks, 1)?;
    } else if is_needed && is_listed {
        txn.delete(Family::System, unreferenced);
        number(txn, SystemKey::UnreferencedChunks, -1)?;
    }
    let pending = keys::doomed(pool, id);
    if is_needed && txn.get_bytes(Family::Doomed, &pending)?.is_some() {
        // The deletion rests on the wrong count. Cancelling it saves every replica that no disk has deleted yet.
        txn.delete(Family::Doomed, pending);
        number(txn, SystemKey::DoomedChunks, -1)?;
    }
    (record.references, record.referenced) = (references, bytes);
    txn.put(Family::Chunks, keys::chunk(pool, id), &record);
    Ok(true)
}

fn usage_change(count: Count, change: i128) -> Option<UsageChange> {
    let mut usage = UsageChange::default();
    // Usage wraps around, so truncating the difference is exact.
    match count {
        Count::UsageBytes => usage.bytes = change,
        Count::UsageFiles => usage.files = change as i64,
        Count::UsageDirectories => usage.directories = change as i64,
        Count::UsageRemovedBytes => usage.removed = change,
        _ => return None,
    }
    Some(usage)
}

/// Changes a directory's usage. Its ancestors follow, so their own errors stay what they were.
fn note_usage(txn: &mut Txn<'_>, directory: InodeId, change: UsageChange) -> OpResult<bool> {
    let fits = !has_cyclic_ancestry(txn, directory)?;
    if fits {
        txn.usage().note(directory, change);
    }
    Ok(fits)
}

/// The record of an inode, unless it is missing or belongs to another shard.
fn own_inode(txn: &Txn<'_>, inode: InodeId) -> OpResult<Option<InodeRecord>> {
    if inode.shard() == txn.shard() { txn.find_inode(inode) } else { Ok(None) }
}

fn kept_bytes(txn: &mut Txn<'_>, inode: InodeId, change: i128) -> OpResult<bool> {
    let record = own_inode(txn, inode)?;
    let Some(key) = record.as_ref().and_then(InodeRecord::removed_name) else {
        return Ok(false);
    };
    if txn.get_bytes(Family::Removed, key)?.is_none() || has_cyclic_ancestry(txn, inode)? {
        return Ok(false);
    }
    usage::grow_and_note(txn, key, change)?;
    Ok(true)
}

/// Whether the chain of directories that a usage change passes through never ends.
fn has_cyclic_ancestry(txn: &Txn<'_>, mut at: InodeId) -> OpResult<bool> {
    let mut seen = BTreeSet::new();
    while seen.insert(at) {
        let Some(record) = txn.find_ancestor(at)? else {
            return Ok(false);
        };
        let removed_from = record.removed_name().map(keys::parse_removed);
        at = match removed_from {
            Some(Ok((directory, ..))) => directory,
            _ if record.parent == at => return Ok(false),
            _ => record.parent,
        };
    }
    Ok(true)
}

fn inode_field(txn: &mut Txn<'_>, inode: InodeId, count: Count, change: i128) -> OpResult<bool> {
    let record = own_inode(txn, inode)?;
    let Some(record) = record.and_then(|record| with_change(record, count, change)) else {
        return Ok(false);
    };
    let is_safe = match count {
        Count::Links => record.orphaned_at.is_none() && has_names(txn, inode, &record)?,
        // The inode would be kept by nothing, and never be purged.
        Count::RemovedNames => record.links > 0 || record.removed_names > 0,
        _ => true,
    };
    if is_safe {
        // The version stays, so that snapshots which show this record get the correction too.
        txn.put(Family::Inodes, keys::inode(inode), &record);
    }
    Ok(is_safe)
}

fn with_change(mut record: InodeRecord, count: Count, change: i128) -> Option<InodeRecord> {
    match count {
        Count::Links => record.links = changed(record.links, change)?,
        Count::RemovedNames => record.removed_names = changed(record.removed_names, change)?,
        Count::Entries => record.entries = changed(record.entries, change)?,
        Count::Subdirectories => record.subdirectories = changed(record.subdirectories, change)?,
        Count::Extents => record.extents = changed(record.extents, change)?,
        Count::StoredBytes => record.stored = changed(record.stored, change)?,
        Count::XattrNameBytes => record.xattr_names_len = changed(record.xattr_names_len, change)?,
        _ => return None,
    }
    Some(record)
}

/// Whether the inode's own list of names has `record.links` entries, all of which lead to it. This is the second source
/// for a link count. It never confirms zero, so no correction deletes a file.
fn has_names(txn: &Txn<'_>, inode: InodeId, record: &InodeRecord) -> OpResult<bool> {
    let names = read_all(txn.state(), Family::Names, &keys::inode(inode), |key, _| {
        let (_, parent, name) = keys::parse_name(key)?;
        Ok((parent, name.to_vec()))
    });
    let mut names = names.map_err(OpError::Broken)?;
    if names.is_empty() {
        names.push((record.parent, record.name.clone()));
    }
    for (parent, name) in &names {
        let key = keys::dentry(*parent, name);
        let dentry: Option<DentryRecord> = txn.get(Family::Dentries, &key)?;
        if dentry.is_none_or(|dentry| dentry.inode != inode) {
            return Ok(false);
        }
    }
    Ok(names.len() == record.links as usize)
}
