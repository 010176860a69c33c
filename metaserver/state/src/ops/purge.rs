//! Frees unreachable data in bounded steps: orphans, truncated extents, removed trees and the history of deleted
//! snapshots.

use super::history::schedules;
use crate::contents::extents::Edit;
use crate::contents::history_release;
use crate::engine::txn::{Txn, shard_of};
use crate::format::hidden::hidden_directory;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::records::{DentryRecord, Flags, InodeRecord, XattrRecord};
use crate::format::reply::Reply;
use crate::namespace::spanning_trees::is_condemned_name;
use crate::namespace::{names, quota, undelete, xattr_store};
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::quota::Quota;
use quarry_metaserver_store::{Family, KvRead, after_prefix, first_key};
use std::ops::ControlFlow;

/// The limit on the work of one command, whatever it requests.
const RECORDS_MAX: u32 = 10_000;

/// `Purge`: frees the given orphans, truncated extents, removed trees, deleted snapshots and expired names, in that
/// order and up to `records_max` records. Unexpired names follow until `wanted_len` bytes are freed. Linked inodes
/// are skipped.
pub fn purge(
    txn: &mut Txn<'_>,
    orphans: &[InodeId],
    records_max: u32,
    wanted_len: u64,
) -> OpResult<Reply> {
    let mut left = records_max.min(RECORDS_MAX) as usize;
    let mut purged = Vec::new();
    for inode in orphans {
        if left == 0 {
            break;
        }
        if purge_orphan(txn, *inode, &mut left)? {
            purged.push(*inode);
        }
    }
    purge_truncated(txn, &mut left)?;
    while left > 0 && purge_tree(txn, &mut left)? {}
    history_release::release(txn, &mut left)?;
    let freed = undelete::expire(txn, wanted_len, &mut left)?;
    names::primary::continue_scans(txn, &mut left)?;
    let more = left == 0 || waits(txn.state()).map_err(OpError::Broken)?;
    Ok(Reply::Collected {
        purged,
        more,
        freed,
    })
}

/// Purges an orphan or a part of it, and returns whether it is gone.
fn purge_orphan(txn: &mut Txn<'_>, inode: InodeId, left: &mut usize) -> OpResult<bool> {
    let Some(mut record) = txn.find_inode(inode)? else {
        return Ok(true);
    };
    let is_orphan = record.links == 0 && record.removed_names == 0;
    let Some(since) = record.orphaned_at.filter(|_| is_orphan) else {
        return Ok(false);
    };
    if record.is_directory() {
        if !undelete::release_in(txn, inode, left)? {
            return Ok(false);
        }
        schedules::forget(txn, inode)?;
        undelete::set_period(txn, inode, &mut record, None);
        quota::store(txn, inode, &mut record, Quota::NONE);
        if txn.get_bytes(Family::Usage, &keys::inode(inode))?.is_some() {
            txn.delete(Family::Usage, keys::inode(inode));
        }
    }
    if record.extents > 0 {
        let mut edit = Edit::new(txn, inode, &mut record);
        let removed = edit.purge_all(*left)?;
        edit.finish()?;
        *left -= removed;
    }
    if record.xattr_names_len > 0 {
        let (count, names_len) = remove_xattrs(txn, inode, &record, *left)?;
        *left -= count;
        record.xattr_names_len = record.xattr_names_len.saturating_sub(names_len);
        // The flags must not announce attributes that were deleted.
        record.flags.set(Flags::OF_XATTRS, false);
    }
    if *left == 0 {
        // The purged extents would otherwise read as holes.
        record.flags.set(Flags::PURGED, true);
        put_keeping_version(txn, inode, &record);
        return Ok(false);
    }
    *left -= 1;
    txn.delete(Family::Inodes, keys::inode(inode));
    super::gateway::leases::forget(txn, inode)?;
    // Delete only keys that exist, because a scan for the first key of a kind must skip every tombstone.
    if record.flags.has(Flags::HAS_ATIME) {
        txn.delete(Family::Atimes, keys::inode(inode));
    }
    if !record.trims.is_empty() {
        txn.delete(Family::System, keys::system(SystemKey::Trimmed(inode)));
    }
    if record.flags.has(Flags::FRAGMENTED) {
        txn.delete(Family::System, keys::system(SystemKey::Fragmented(inode)));
    }
    txn.delete(
        Family::System,
        keys::system(SystemKey::Orphan(since, inode)),
    );
    Ok(true)
}

/// Writes a record without a visible change, so it keeps its version.
fn put_keeping_version(txn: &mut Txn<'_>, inode: InodeId, record: &InodeRecord) {
    txn.put(Family::Inodes, keys::inode(inode), record);
}

/// Removes up to `count_max` attributes. Returns their number, and the listed length of their names.
fn remove_xattrs(
    txn: &mut Txn<'_>,
    inode: InodeId,
    record: &InodeRecord,
    count_max: usize,
) -> OpResult<(usize, u32)> {
    let prefix = keys::inode(inode);
    let mut found = Vec::new();
    txn.scan(
        Family::Xattrs,
        &prefix,
        after_prefix(&prefix).as_deref(),
        |key, value: XattrRecord| {
            if found.len() == count_max {
                return Ok(ControlFlow::Break(()));
            }
            found.push((key.to_vec(), value));
            Ok(ControlFlow::Continue(()))
        },
    )?;
    let count = found.len();
    let names_len = found.iter().map(|(key, _)| key.len() - prefix.len() + 1);
    let names_len = names_len.sum::<usize>() as u32;
    for (key, value) in found {
        xattr_store::replace(txn, inode, record, &key, &value)?;
        txn.delete(Family::Xattrs, key);
    }
    Ok((count, names_len))
}

/// Whether there are truncated files, removed trees or deleted snapshots to purge, or trees to scan for hard links.
pub fn waits(state: &dyn KvRead) -> Result<bool> {
    let hidden = hidden_directory(shard_of(state)?);
    let has_tree = match first_key(state, Family::Dentries, &keys::inode(hidden))? {
        Some(key) => !is_condemned_name(keys::parse_dentry(&key)?.1),
        None => false,
    };
    Ok(
        first_key(state, Family::System, &keys::trimmed())?.is_some()
            || has_tree
            || names::primary::has_scans(state)?
            || history_release::waits(state)?,
    )
}

fn purge_truncated(txn: &mut Txn<'_>, left: &mut usize) -> OpResult<()> {
    while *left > 0 {
        let key = first_key(txn.state(), Family::System, &keys::trimmed());
        let Some(key) = key.map_err(OpError::Broken)? else {
            return Ok(());
        };
        let inode = keys::parse_trimmed(&key).map_err(OpError::Broken)?;
        *left -= 1;
        match txn.find_inode(inode)? {
            None => txn.delete(Family::System, key),
            Some(mut record) => {
                let mut edit = Edit::new(txn, inode, &mut record);
                let seen = edit.purge_trims((*left).max(1))?;
                edit.finish()?;
                if record.trims.is_empty() {
                    txn.delete(Family::System, key);
                }
                put_keeping_version(txn, inode, &record);
                *left = left.saturating_sub(seen);
            }
        }
    }
    Ok(())
}

/// Purges a part of the first removed tree: unlinks its files, turns its subdirectories into removed trees, and orphans
/// it once it is empty. Returns whether there was a tree.
fn purge_tree(txn: &mut Txn<'_>, left: &mut usize) -> OpResult<bool> {
    let hidden = hidden_directory(txn.shard());
    let first = children(txn, hidden, 1)?.pop();
    let Some((tree_name, tree)) = first.filter(|(name, _)| !is_condemned_name(name)) else {
        return Ok(false);
    };
    for (name, child) in children(txn, tree.inode, *left)? {
        let mut record = txn.referred_inode(child.inode)?;
        if record.is_directory() {
            let hidden_name = child.inode.to_string();
            let from = Place {
                parent: tree.inode,
                name: &name,
            };
            let to = Place {
                parent: hidden,
                name: hidden_name.as_bytes(),
            };
            names::relocate(txn, from, to, child.inode, &mut record)?;
        } else {
            let mut parent = txn.referred_inode(tree.inode)?;
            let from = Place {
                parent: tree.inode,
                name: &name,
            };
            names::remove_until(txn, from, &mut parent, (child.inode, &mut record), None)?;
            txn.put_inode(tree.inode, &mut parent)?;
        }
        txn.put_inode(child.inode, &mut record)?;
        *left -= 1;
    }
    if *left == 0 {
        return Ok(true);
    }
    *left -= 1;
    let mut hidden_record = txn.referred_inode(hidden)?;
    let mut record = txn.referred_inode(tree.inode)?;
    names::remove(
        txn,
        hidden,
        &mut hidden_record,
        &tree_name,
        tree.inode,
        &mut record,
    )?;
    txn.put_inode(hidden, &mut hidden_record)?;
    txn.put_inode(tree.inode, &mut record)?;
    Ok(true)
}

/// The first names in a directory.
fn children(
    txn: &Txn<'_>,
    directory: InodeId,
    count_max: usize,
) -> OpResult<Vec<(Vec<u8>, DentryRecord)>> {
    let prefix = keys::inode(directory);
    let mut found = Vec::new();
    txn.scan(
        Family::Dentries,
        &prefix,
        after_prefix(&prefix).as_deref(),
        |key, record: DentryRecord| {
            if found.len() == count_max {
                return Ok(ControlFlow::Break(()));
            }
            found.push((keys::parse_dentry(key)?.1.to_vec(), record));
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{on_both, root};
    use quarry_common::Code;
    use quarry_common::ids::FileOffset;
    use quarry_common::wire::meta::{NewExtent, Op, Read, Source, View};

    #[test]
    fn a_partly_purged_file_reads_as_deleted_and_not_as_holes() {
        on_both(|world| {
            let file = world.put(InodeId::ROOT, "f", b"x");
            let extent = |at: u64| NewExtent {
                offset: FileOffset(at * 100),
                len: 1,
                source: Source::Inline(vec![7]),
            };
            let write = Op::CommitExtents {
                inode: file.inode,
                extents: (0..20).map(extent).collect(),
                receipts: Vec::new(),
                size: None,
                mtime: None,
            };
            world.op(&root(), write).unwrap();
            world.unlink(&root(), InodeId::ROOT, "f").unwrap();
            assert_eq!(world.extents(file.inode).extents.len(), 20);
            assert_eq!(world.purge(vec![file.inode], 5), (Vec::new(), true));
            let read = Read::Extents {
                view: View::Live,
                inode: file.inode,
                offset: FileOffset(0),
                len: u64::MAX,
            };
            assert_eq!(world.read(&root(), read).unwrap_err().code, Code::Stale);
            let link = Op::Link {
                inode: file.inode,
                parent: InodeId::ROOT,
                name: b"again".to_vec(),
            };
            assert_eq!(world.op(&root(), link).unwrap_err().code, Code::Stale);
            assert_eq!(
                world.purge(vec![file.inode], 100),
                (vec![file.inode], false)
            );
        });
    }
}
