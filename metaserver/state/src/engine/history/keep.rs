//! Preserves a replaced or removed record if a snapshot still needs it.

use super::{Holders, covers};
use crate::engine::txn::Txn;
use crate::format::data_records::Present;
use crate::format::history_records::HistoryRecord;
use crate::format::keys;
use crate::format::op_error::OpResult;
use crate::format::records::{DentryRecord, Record};
use bytes::Bytes;
use quarry_common::ids::{InodeId, Version};
use quarry_metaserver_store::Family;

/// The record that a key held until a given version.
#[derive(Clone, Debug)]
pub struct Old<'a> {
    /// The column family.
    pub family: Family,
    /// The key.
    pub key: &'a [u8],
    /// The version of the record.
    pub modified_at: Version,
    /// The version at which it was replaced.
    pub until: Version,
    /// The record.
    pub value: Bytes,
    /// The file bytes that the record holds inline or references in a chunk.
    pub bytes: u64,
}

/// Copies a record to `history` if it is visible in a snapshot that holds its inode. Returns whether it was copied.
pub fn keep(txn: &mut Txn<'_>, holders: &Holders, old: Old<'_>) -> OpResult<bool> {
    let since = holders.since().max(old.modified_at);
    let list = holders.list();
    let count = list.partition_point(|at| *at < old.until);
    let older = list.partition_point(|at| *at < since);
    let Some(oldest) = list[..count].get(older).copied() else {
        return Ok(false);
    };
    let cover = covers::of(txn, list, count)?;
    let key = keys::history(old.family, old.key, old.until);
    let record = HistoryRecord {
        cover,
        since,
        modified_at: old.modified_at,
        value: Some(old.value.into()),
    };
    txn.put(Family::Dead, keys::dead(cover, since, &key), &Present);
    txn.put(Family::History, key, &record);
    if old.bytes > 0 {
        // The cast cannot overflow: an extent is no longer than a chunk.
        covers::count_bytes(txn, cover, oldest, old.bytes as i64)?;
    }
    Ok(true)
}

/// Indexes a new name in `dead`, so that a diff against a snapshot that lacks the name finds it. Returns the key prefix
/// of the index entry, for [`DentryRecord::filed`].
pub fn name_made(txn: &mut Txn<'_>, directory: InodeId, name: &[u8]) -> OpResult<Vec<u8>> {
    if txn.snapshots()?.newest().is_none() {
        return Ok(Vec::new());
    }
    let holders = Holders::of_directory(txn, directory)?;
    if holders.is_empty() {
        return Ok(Vec::new());
    }
    let cover = covers::of(txn, holders.list(), holders.list().len())?;
    let filed = keys::dead_since(cover, holders.since());
    let dead = keys::new_name(&filed, &keys::dentry(directory, name), txn.version());
    txn.put(Family::Dead, dead, &Present);
    Ok(filed)
}

/// Preserves a removed directory entry if a snapshot needs it, and otherwise drops the index entry of its creation.
pub fn name_removed(
    txn: &mut Txn<'_>,
    directory: InodeId,
    name: &[u8],
    dentry: &DentryRecord,
) -> OpResult<()> {
    if txn.snapshots()?.newest().is_none() {
        return Ok(());
    }
    let holders = Holders::of_directory(txn, directory)?;
    let key = keys::dentry(directory, name);
    let old = Old {
        family: Family::Dentries,
        key: &key,
        modified_at: dentry.modified_at,
        until: txn.version(),
        value: dentry.to_bytes_at(txn.level()).into(),
        bytes: 0,
    };
    if !keep(txn, &holders, old)? {
        forget_made(txn, &key, dentry);
    }
    Ok(())
}

/// Drops the index entry of a name's creation, once the name is visible neither in the live tree nor in a snapshot.
pub fn forget_made(txn: &mut Txn<'_>, key: &[u8], dentry: &DentryRecord) {
    if !dentry.index_prefix().is_empty() {
        let dead = keys::new_name(dentry.index_prefix(), key, dentry.modified_at);
        txn.delete(Family::Dead, dead);
    }
}
