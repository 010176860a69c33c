//! Stores access control lists among an inode's extended attributes. A flag in the inode record marks their presence,
//! so inodes without one cost nothing extra.

use super::access::{self, ownership, require_owner};
use super::xattr_store;
use crate::engine::txn::{Actor, Txn, load};
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{Flags, InodeRecord, XattrRecord};
use crate::format::refusal::{OwnerAction, Refusal, Subject};
use crate::namespace::subtrees;
use quarry_common::acl::{ACCESS, Acl, DEFAULT};
use quarry_common::ids::InodeId;
use quarry_common::permissions::ACL_LEN_MAX as LEN_MAX;
use quarry_common::wire::meta::{FileKind, XattrMode};
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Family, KvRead};

fn kept(
    state: &dyn KvRead,
    inode: InodeId,
    record: &InodeRecord,
    (flag, name): (Flags, &[u8]),
) -> Result<Option<Acl>> {
    if !record.flags.has(flag) {
        return Ok(None);
    }
    let found = load::<XattrRecord>(state, Family::Xattrs, &keys::xattr(inode, name))?;
    let acl = match found {
        Some(found) => Acl::parse(&found.value)?,
        None => None,
    };
    let missing = || {
        let text =
            format!("inode {inode} is flagged as having an access control list, but has none");
        Error::bug(text)
    };
    acl.ok_or_else(missing).map(Some)
}

/// The access ACL of an inode, adjusted to its current mode.
pub fn access(state: &dyn KvRead, inode: InodeId, record: &InodeRecord) -> Result<Option<Acl>> {
    let acl = kept(state, inode, record, (Flags::HAS_ACL, ACCESS))?;
    Ok(acl.map(|acl| acl.with_mode(record.mode)))
}

/// The default ACL, which new entries of a directory inherit.
pub fn default(state: &dyn KvRead, inode: InodeId, record: &InodeRecord) -> Result<Option<Acl>> {
    kept(state, inode, record, (Flags::HAS_DEFAULT_ACL, DEFAULT))
}

/// Fails with `AccessDenied` unless the actor has the requested access to an inode.
pub fn check(
    txn: &Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    record: &InodeRecord,
    want: AccessMask,
) -> OpResult<()> {
    let acl = access(txn.state(), inode, record).map_err(OpError::Broken)?;
    let caller = subtrees::effective(txn, actor.caller, inode)?;
    access::check(&caller, record, acl.as_ref(), want).map_err(OpError::Refused)
}

/// Checks that the inode can have this ACL, and that the actor may change it.
pub fn check_may_set(actor: &Actor<'_>, record: &InodeRecord, name: &[u8]) -> Result<()> {
    if record.kind == FileKind::Symlink {
        let file = Subject::of(record);
        return Err(Refusal::AclOnSymlink { file }.into());
    }
    if name == DEFAULT && !record.is_directory() {
        let file = Subject::of(record);
        return Err(Refusal::DefaultAclOnFile { file }.into());
    }
    require_owner(actor.caller, record, OwnerAction::SetAcl)
}

/// Sets an ACL like setfacl(1). An access ACL updates the mode, and is not stored if the mode expresses all of it.
pub fn set(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    record: &mut InodeRecord,
    name: &[u8],
    value: &[u8],
) -> OpResult<()> {
    if value.len() > LEN_MAX {
        return Err(Refusal::AclTooLong { limit: LEN_MAX }.into());
    }
    let acl = Acl::decode(value).map_err(|fault| Refusal::InvalidAcl { fault })?;
    if acl.is_none() && name == DEFAULT && !record.is_directory() {
        // Only a directory has a default ACL to remove.
        return Ok(());
    }
    check_may_set(actor, record, name).map_err(OpError::Refused)?;
    if let Some(acl) = acl.as_ref().filter(|_| name == ACCESS) {
        record.mode = ownership(record).mode_with_acl(actor.caller, acl);
    }
    match acl.filter(|acl| name == DEFAULT || !acl.is_a_mode()) {
        Some(_) => xattr_store::keep(txn, inode, record, name, value, XattrMode::Set)?,
        None => {
            xattr_store::forget(txn, inode, record, name)?;
        }
    }
    txn.touch_rights(inode, record);
    record.ctime = txn.time();
    Ok(())
}

/// Gives a new inode its inherited ACLs, and masks its mode with them. Without a default ACL the umask applies.
pub fn inherit(
    txn: &mut Txn<'_>,
    (parent, parent_record): (InodeId, &InodeRecord),
    inode: InodeId,
    record: &mut InodeRecord,
    umask: u16,
) -> OpResult<()> {
    if record.kind == FileKind::Symlink {
        return Ok(());
    }
    // An unnamed file may have inherited one at its creation.
    xattr_store::forget(txn, inode, record, ACCESS)?;
    let inherited = default(txn.state(), parent, parent_record).map_err(OpError::Broken)?;
    record.mode = ownership(record).masked(inherited.as_ref(), umask);
    let Some(acl) = inherited else {
        return Ok(());
    };
    let value = acl.to_bytes();
    if !acl.is_a_mode() {
        xattr_store::keep(txn, inode, record, ACCESS, &value, XattrMode::Set)?;
    }
    if record.is_directory() {
        xattr_store::keep(txn, inode, record, DEFAULT, &value, XattrMode::Set)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
