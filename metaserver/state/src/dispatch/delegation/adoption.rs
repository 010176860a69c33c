//! Delegates directories that exist.
//!
//! A refused batch loses changes that were already answered. So a directory is adopted only if the holder can predict
//! every change of its names.

use super::{check_count, delegable_path, has_space, held};
use crate::engine::delegations::{self, AdoptionRecord, DelegationRecord};
use crate::engine::sharding::locks::{LockSetRecord, Resource};
use crate::engine::txn::{Actor, Txn};
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{DentryRecord, InodeRecord, Record, XattrRecord};
use crate::namespace::{acls, quota};
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::wire::meta::delegation::{
    ADOPTED_ENTRIES_MAX, Adoption, DelegationReply, InodeRange,
};
use quarry_common::wire::meta::machines::NOBODY;
use quarry_common::wire::meta::{Caller, FileKind, PLACEMENT_XATTR};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, first_key, read_all};
use std::sync::Arc;

/// The directories of one delegation, with those above them. Each batch rewrites their list.
const DIRECTORIES_MAX: usize = 1_024;

/// The limit on the directories of all delegations together. Each adoption copies their table.
const ALL_DIRECTORIES_MAX: usize = 65_536;

/// The extended attributes of a directory, which the reply cache stores.
const XATTRS_LEN_MAX: usize = 4_096;

/// Extended attributes that the caller may be unable to read, or that change the rules of a directory.
const SPECIAL_XATTRS: [&[u8]; 2] = [b"trusted.", PLACEMENT_XATTR];

const STICKY: u16 = 0o1000;

/// The error for a directory that is not delegated.
pub fn declined(dir: InodeId, reason: &str) -> Error {
    let text = format!("directory {dir} is not delegated: {reason}");
    Error::new(Code::Changed, text)
}

/// A directory that is suitable, unless one of its files is not.
struct Candidate {
    record: InodeRecord,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The directory and all above it.
    path: Vec<InodeId>,
    quota: Option<InodeId>,
}

impl Candidate {
    fn check(txn: &Txn<'_>, actor: &Actor<'_>, dir: InodeId) -> OpResult<Candidate> {
        let record = txn.directory(dir)?;
        let caller = actor.caller;
        let require =
            |holds: bool, reason| holds.then_some(()).ok_or_else(|| declined(dir, reason));
        let may = |want| match acls::check(txn, actor, dir, &record, want) {
            Err(OpError::Refused(_)) => Ok(false),
            checked => checked.map(|()| true),
        };
        let has_access = may(AccessMask::READ)? && may(AccessMask::CHANGE_NAMES)?;
        require(has_access, "the user lacks a permission").map_err(OpError::Refused)?;
        let is_squashed = caller.is_confined() && caller.gids.contains(&NOBODY.1);
        let has_other_rights = is_squashed || caller.has_subtrees();
        require(
            !has_other_rights,
            "the client cannot predict the user's rights",
        )
        .map_err(OpError::Refused)?;
        // A holder that hangs would delay everyone.
        let is_shared = dir == InodeId::ROOT || record.mode & STICKY != 0;
        require(!is_shared, "all users share it").map_err(OpError::Refused)?;
        require(record.entries <= ADOPTED_ENTRIES_MAX, "it is too large")
            .map_err(OpError::Refused)?;
        require(record.shadowed_by().is_empty(), "it spans shards").map_err(OpError::Refused)?;

        let state = txn.state();
        let prefix = keys::inode(dir);
        for family in [Family::Snapshots, Family::Schedules] {
            let found = first_key(state, family, &prefix).map_err(OpError::Broken)?;
            // They prevent its removal, and must not wait for a holder.
            require(found.is_none(), "it has snapshots or schedules").map_err(OpError::Refused)?;
        }
        let mut xattrs = Vec::new();
        let mut len = 0;
        if record.xattr_names_len > 0 {
            let all = read_all(state, Family::Xattrs, &prefix, |key, value| {
                let name = keys::parse_xattr(key)?.1;
                let value = XattrRecord::from_bytes(value)?.value;
                len += name.len() + value.len();
                Ok((len <= XATTRS_LEN_MAX).then(|| (name.to_vec(), value)))
            });
            xattrs.extend(all.map_err(OpError::Broken)?.into_iter().flatten());
        }
        let is_special = |name: &[u8]| SPECIAL_XATTRS.iter().any(|it| name.starts_with(it));
        let are_plain = len <= XATTRS_LEN_MAX && !xattrs.iter().any(|(name, _)| is_special(name));
        require(are_plain, "it has special or long extended attributes")
            .map_err(OpError::Refused)?;
        let (path, quota) = delegable_path(txn, dir)?
            .ok_or_else(|| declined(dir, "it is removed, too deep, or under a policy"))
            .map_err(OpError::Refused)?;
        Ok(Candidate {
            record,
            xattrs,
            path,
            quota,
        })
    }
}

/// The entries of a directory other than its subdirectories.
pub fn files_in(state: &dyn KvRead, dir: InodeId) -> Result<Vec<InodeId>> {
    let all = read_all(state, Family::Dentries, &keys::inode(dir), |_, value| {
        let dentry = DentryRecord::from_bytes(value)?;
        Ok((dentry.kind != FileKind::Directory).then_some(dentry.inode))
    });
    Ok(all?.into_iter().flatten().collect())
}

/// Why an adoption would be refused, as far as the directory's own records tell.
pub fn objection(state: &dyn KvRead, caller: &Caller, dir: InodeId) -> Result<Option<Error>> {
    let mut txn = Txn::new(state);
    let actor = Actor {
        caller,
        session: SessionId::NONE,
        confirmed: &[],
    };
    let loaded = txn
        .load_level()
        .and_then(|()| txn.load_shard().map_err(OpError::Broken));
    match loaded.and_then(|()| Candidate::check(&txn, &actor, dir)) {
        Ok(_) => Ok(None),
        Err(OpError::Refused(error)) => Ok(Some(error)),
        Err(OpError::Broken(error)) => Err(error),
    }
}

pub(super) fn adopt(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    dir: InodeId,
    join: &[InodeId],
    count: u32,
) -> OpResult<DelegationReply> {
    check_count(count).map_err(OpError::Refused)?;
    let candidate = Candidate::check(txn, actor, dir)?;
    check_unused(txn, dir)?;
    let attr = txn.attr(dir, &candidate.record)?;
    let joined = find_joinable(txn, actor.session, join, &candidate)?;
    let is_new = joined.is_none();
    let (root, mut record, mut adoption) = match joined {
        Some(joined) => joined,
        None => start(txn, actor.session, &candidate, count)?,
    };
    adoption.dirs.push(dir);
    record.above.extend(&candidate.path);
    record.above.sort_unstable();
    record.above.dedup();
    txn.put(Family::System, delegations::key(root), &record);
    txn.put(Family::System, delegations::adoption_key(root), &adoption);
    let table = Arc::make_mut(&mut txn.delegations);
    if is_new {
        table.insert(root, &record);
        table.reserve(root, adoption.reserved);
    }
    table.adopt(root, dir, &candidate.path);
    Ok(DelegationReply::Adopted(Box::new(Adoption {
        root,
        start: is_new.then(|| (record.ranges[0], adoption.reserved)),
        attr,
        xattrs: candidate.xattrs,
        time: txn.time(),
    })))
}

/// Checks that every use of a directory's files will be noticed, and that no other change of it has begun.
fn check_unused(txn: &Txn<'_>, dir: InodeId) -> OpResult<()> {
    let table = &txn.delegations;
    let state = txn.state();
    let locks = LockSetRecord::of(state, Resource::Inode(dir)).map_err(OpError::Broken)?;
    if table.root_of(dir).or(table.adopter(dir)).is_some() || locks.writer.is_some() {
        return Err(OpError::Refused(declined(dir, "it is in use")));
    }
    if table.directory_count() >= ALL_DIRECTORIES_MAX {
        return Err(OpError::Refused(declined(
            dir,
            "too many directories are delegated",
        )));
    }
    for file in files_in(state, dir).map_err(OpError::Broken)? {
        if file.shard() != dir.shard() || txn.referred_inode(file)?.links != 1 {
            return Err(OpError::Refused(declined(
                dir,
                "it has hard links, or files of other shards",
            )));
        }
    }
    Ok(())
}

/// A delegation with its root.
type Records = (InodeId, DelegationRecord, AdoptionRecord);

/// The first of `roots` that has space for a directory. Moves within a delegation must not change the usage of a quota.
fn find_joinable(
    txn: &Txn<'_>,
    session: SessionId,
    roots: &[InodeId],
    candidate: &Candidate,
) -> OpResult<Option<Records>> {
    for &root in roots {
        let key = delegations::adoption_key(root);
        if txn.delegations.holder(root) == Some(session)
            && let Some(adoption) = txn.get::<AdoptionRecord>(Family::System, &key)?
            && adoption.quota == candidate.quota
            && let record = held(txn, session, root)?
            && record.above.len() < DIRECTORIES_MAX
        {
            return Ok(Some((root, record, adoption)));
        }
    }
    Ok(None)
}

/// A new delegation without directories.
fn start(
    txn: &mut Txn<'_>,
    session: SessionId,
    candidate: &Candidate,
    count: u32,
) -> OpResult<Records> {
    let dir = candidate.path[0];
    if !has_space(txn, session) {
        return Err(OpError::Refused(declined(
            dir,
            "there are too many delegations",
        )));
    }
    let allowance = quota::grant_allowance(txn, &candidate.path)?;
    let root = txn.new_inode_ids(dir.slot(), 1 + count)?;
    let first = InodeId(root.0 + 1);
    let record = DelegationRecord {
        session,
        granted_at: txn.time(),
        above: Vec::new(),
        ranges: vec![InodeRange { first, count }],
        unused_from: first,
    };
    let adoption = AdoptionRecord {
        dirs: Vec::new(),
        quota: candidate.quota,
        reserved: allowance,
        left: allowance,
    };
    Ok((root, record, adoption))
}

/// Takes the usage that a batch has added from the allowance of its delegation.
pub(super) fn charge(txn: &mut Txn<'_>, root: InodeId) -> OpResult<()> {
    let key = delegations::adoption_key(root);
    if txn.delegations.reserved_by(root).is_some()
        && let Some(mut adoption) = txn.get::<AdoptionRecord>(Family::System, &key)?
        && let Some(dir) = adoption.quota
    {
        let text = "the batch exceeds the part of the quota that its delegation has reserved";
        adoption.left = (adoption.left.less(quota::growth(txn, dir)?))
            .ok_or_else(|| OpError::refused(Code::QuotaExceeded, text))?;
        txn.put(Family::System, key, &adoption);
    }
    Ok(())
}
