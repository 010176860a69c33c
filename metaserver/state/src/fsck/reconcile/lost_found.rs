//! The directory for inodes and removed names that have no other place.

use super::states::States;
use crate::engine::txn::Txn;
use crate::engine::usage::UsageChange;
use crate::format::data_records::Present;
use crate::format::hidden::is_kept;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::records::{DentryRecord, InodeRecord};
use crate::format::removed_record::RemovedRecord;
use crate::namespace::names;
use quarry_common::Result;
use quarry_common::ids::{Gid, InodeId, ShardId, Uid};
use quarry_common::limits::NAME_LEN_MAX;
use quarry_common::wire::meta::FileKind;
use quarry_metaserver_store::Family;

const NAME: &[u8] = b"lost+found";

/// How far the directory's id is beyond the next inode id. The lost history has used the ids that follow, and other shards
/// may still refer to them. This is the last id that every `Restore` skips.
const ID_OFFSET: u64 = (1 << 40) - 1;

/// `name` for the first attempt, then `name.1` and so on.
fn numbered(name: &[u8], attempt: u64) -> Vec<u8> {
    match attempt {
        0 => name.to_vec(),
        _ => [name, format!(".{attempt}").as_bytes()].concat(),
    }
}

/// Finds or creates the directory in shard 0. An orphan has lost the protection of its ancestors, so an existing
/// directory is used only if it is accessible to the superuser alone.
pub(super) fn open(txn: &mut Txn<'_>) -> OpResult<InodeId> {
    let mut attempt = 0;
    while let Some(dentry) = txn.dentry(InodeId::ROOT, &numbered(NAME, attempt))? {
        if dentry.inode.shard() == ShardId::FIRST {
            let record = txn.referred_inode(dentry.inode)?;
            // The group bits are also the mask of an ACL.
            if record.is_directory() && record.uid == Uid(0) && record.mode & 0o077 == 0 {
                return Ok(dentry.inode);
            }
        }
        attempt += 1;
    }
    let slot = ShardId::FIRST.slot();
    let dir = InodeId::new(slot, txn.number(SystemKey::NextInode(slot))? + ID_OFFSET);
    let (version, time) = (txn.version(), txn.time());
    let mut record = InodeRecord::new(FileKind::Directory, 0o700, Uid(0), Gid(0), version, time);
    let mut root = txn.referred_inode(InodeId::ROOT)?;
    let name = numbered(NAME, attempt);
    names::insert(txn, InodeId::ROOT, &mut root, &name, dir, &mut record)?;
    txn.put_inode(InodeId::ROOT, &mut root)?;
    txn.put_inode(dir, &mut record)?;
    Ok(dir)
}

/// An inode's id, followed by its former name if that fits.
fn name_for(inode: InodeId, former: &[u8], attempt: u64) -> Vec<u8> {
    let id = numbered(inode.to_string().as_bytes(), attempt);
    if id.len() + former.len() < NAME_LEN_MAX {
        [&id[..], b"-", former].concat()
    } else {
        id
    }
}

/// A name for an inode that is free in the directory `dir`.
pub(super) fn free_name(
    states: &States<'_>,
    dir: InodeId,
    inode: InodeId,
    former: &[u8],
) -> Result<Vec<u8>> {
    let mut attempt = 0;
    loop {
        let name = name_for(inode, former, attempt);
        let key = keys::dentry(dir, &name);
        if states
            .get::<DentryRecord>(dir.shard(), Family::Dentries, &key)?
            .is_none()
        {
            return Ok(name);
        }
        attempt += 1;
    }
}

/// Makes the removed name at `old` one of the directory `dir`, with the same expiry. Returns its name there.
pub(super) fn move_removed(
    txn: &mut Txn<'_>,
    old: &[u8],
    removed: &RemovedRecord,
    dir: InodeId,
) -> OpResult<Vec<u8>> {
    let (from, former, at) = keys::parse_removed(old).map_err(OpError::Broken)?;
    let inode = removed.inode;
    let key = |attempt| keys::removed(dir, &name_for(inode, former, attempt), at);
    let mut attempt = 0;
    while txn.get_bytes(Family::Removed, &key(attempt))?.is_some() {
        attempt += 1;
    }
    let new = key(attempt);
    txn.delete(Family::Removed, old.to_vec());
    txn.put(Family::Removed, new.clone(), removed);
    txn.delete(Family::System, keys::expiry(removed.until, old));
    txn.put(Family::System, keys::expiry(removed.until, &new), &Present);
    let bytes = UsageChange::removed(removed.bytes.cast_signed());
    txn.usage().note(from, bytes.negated());
    txn.usage().note(dir, bytes);

    let mut record = txn.referred_inode(inode)?;
    if record.removed_name() == Some(old) {
        let parent = record.parent;
        if is_kept(parent) {
            let from = Place { parent, name: old };
            let to = Place { parent, name: &new };
            names::entry::relocate(txn, from, to, inode, record.kind)?;
        }
        record.name = new;
        txn.put(Family::Inodes, keys::inode(inode), &record);
    } else {
        txn.delete(Family::System, keys::spare(inode, old));
        txn.put(Family::System, keys::spare(inode, &new), &Present);
    }
    Ok(name_for(inode, former, attempt))
}
