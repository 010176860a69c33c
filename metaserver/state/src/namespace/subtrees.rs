//! Decides where a subtree superuser passes permission checks. A file belongs to the directory of its primary name.
//!
//! The role never makes its holder an admin: devices, backups and purges still check `Caller::superuser` itself.

use super::access;
use crate::engine::txn::{Txn, load};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::InodeRecord;
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Caller;
use quarry_common::wire::meta::roles::Claim;
use quarry_metaserver_store::{Family, KvRead};
use std::borrow::Cow;

/// The most ancestors that one check reads.
const ANCESTORS_MAX: usize = 4_096;

/// Whether an inode is in one of the caller's subtrees.
pub(crate) fn contains(state: &dyn KvRead, caller: &Caller, mut inode: InodeId) -> Result<bool> {
    if !caller.has_subtrees() {
        return Ok(false);
    }
    let is_top = |dir| caller.has_claim(Claim::SuperuserOf(dir));
    for _ in 0..ANCESTORS_MAX {
        if is_top(inode) || is_top(InodeId::ROOT) {
            return Ok(true);
        }
        match load::<InodeRecord>(state, Family::Inodes, &keys::inode(inode))? {
            Some(record) if record.parent != inode => inode = record.parent,
            _ => break,
        }
    }
    Ok(false)
}

/// The caller whose permissions apply to an inode.
pub(crate) fn caller_at<'a>(
    state: &dyn KvRead,
    caller: &'a Caller,
    inode: InodeId,
) -> Result<Cow<'a, Caller>> {
    Ok(match contains(state, caller, inode)? {
        true => Cow::Owned(Caller {
            superuser: true,
            ..caller.clone()
        }),
        false => Cow::Borrowed(caller),
    })
}

/// Like [`caller_at`], in a transaction.
pub(crate) fn effective<'a>(
    txn: &Txn<'_>,
    caller: &'a Caller,
    inode: InodeId,
) -> OpResult<Cow<'a, Caller>> {
    caller_at(txn.state(), caller, inode).map_err(OpError::Broken)
}

/// Refuses to move or link another user's inode into the caller's subtree, where the caller could then read it.
pub(crate) fn check_may_bring(
    txn: &Txn<'_>,
    caller: &Caller,
    (inode, record): (InodeId, &InodeRecord),
    to: InodeId,
) -> OpResult<()> {
    if record.links > 0 && contains(txn.state(), caller, to).map_err(OpError::Broken)? {
        access::check_owner(
            &*effective(txn, caller, inode)?,
            record,
            "bring into a superuser's subtree",
        )?;
    }
    Ok(())
}
