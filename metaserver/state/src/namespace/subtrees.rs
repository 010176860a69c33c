//! Decides where a subtree superuser passes permission checks. A file belongs to the directory of its primary name,
//! and without a name to the directory in which it was last.
//!
//! The role never makes its holder an admin. Backups still check `Caller::superuser` itself, and devices and purges
//! [`has_all_rights`].

use super::access;
use super::confinement::{self, Reach};
use crate::engine::txn::{Txn, load};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::InodeRecord;
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::version::{Feature, FeatureLevel};
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{Caller, FileKind};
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
            Some(record) if record.kind == FileKind::File => match record.target.first_chunk() {
                Some(dir) => inode = InodeId(u64::from_be_bytes(*dir)),
                None => break,
            },
            _ => break,
        }
    }
    Ok(false)
}

/// Whether the caller is an admin, or from level 6 on the root of a machine that is a superuser at this inode.
pub(crate) fn has_all_rights(txn: &Txn<'_>, caller: &Caller, inode: InodeId) -> OpResult<bool> {
    let is_machine = caller.is_confined() && txn.level() >= Feature::MachineSuperuser.level();
    Ok(caller.superuser
        || is_machine && contains(txn.state(), caller, inode).map_err(OpError::Broken)?)
}

/// Records the directory of a regular file that has no name, or with `None` that it has a name.
pub(crate) fn set_last_directory(txn: &Txn<'_>, record: &mut InodeRecord, dir: Option<InodeId>) {
    if record.kind == FileKind::File && txn.level() >= FeatureLevel::V3 {
        record.target = dir.map_or_else(Vec::new, |dir| dir.0.to_be_bytes().to_vec());
    }
}

/// The caller who owns a new inode in `dir`.
pub(crate) fn creator<'a>(
    txn: &Txn<'_>,
    caller: &'a Caller,
    dir: InodeId,
) -> OpResult<Cow<'a, Caller>> {
    Ok(match caller.creates_as() {
        Some((uid, gid)) if effective(txn, caller, dir)?.superuser => Cow::Owned(Caller {
            uid,
            gids: vec![gid],
            superuser: true,
            opened: Vec::new(),
        }),
        _ => Cow::Borrowed(caller),
    })
}

/// The caller whose permissions apply to an inode.
pub(crate) fn caller_at<'a>(
    state: &dyn KvRead,
    caller: &'a Caller,
    inode: InodeId,
) -> Result<Cow<'a, Caller>> {
    Ok(if contains(state, caller, inode)? {
        Cow::Owned(Caller {
            superuser: true,
            ..caller.clone()
        })
    } else {
        Cow::Borrowed(caller)
    })
}

/// The caller of a read in a snapshot of `dir`, which does not hold the ancestors of `dir`.
pub(crate) fn in_snapshot(state: &dyn KvRead, caller: &Caller, dir: InodeId) -> Result<Caller> {
    // Open-file tokens apply only to the live tree.
    let mut caller = caller.clone();
    caller.close_files();
    if contains(state, &caller, dir)? {
        caller.add_claim(Claim::SuperuserOf(dir));
    }
    if caller.is_confined() && confinement::reach(state, &caller, dir)? == Reach::Inside {
        caller.add_claim(Claim::Within(dir));
    }
    Ok(caller)
}

/// Like [`in_snapshot`], for a read that reaches only inodes of the snapshot. The caller's rights at `dir` then apply to all of
/// them without a walk up, which a shadow that has moved since would lead astray.
pub(crate) fn throughout_snapshot(
    state: &dyn KvRead,
    caller: &Caller,
    dir: InodeId,
) -> Result<Caller> {
    let mut caller = in_snapshot(state, caller, dir)?;
    for claim in [Claim::Within, Claim::SuperuserOf] {
        if caller.has_claim(claim(dir)) {
            caller.add_claim(claim(InodeId::ROOT));
        }
    }
    Ok(caller)
}

/// Like [`caller_at`], in a transaction. It refuses an inode that is out of the caller's reach.
pub(crate) fn effective<'a>(
    txn: &Txn<'_>,
    caller: &'a Caller,
    inode: InodeId,
) -> OpResult<Cow<'a, Caller>> {
    confinement::check(txn.state(), caller, inode)?;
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
        )
        .map_err(OpError::Refused)?;
    }
    Ok(())
}
