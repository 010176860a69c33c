//! Stores extended attributes. The callers check permissions.

use crate::engine::history::{self, Holders, Old};
use crate::engine::txn::Txn;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{Flags, InodeRecord, Record, XattrRecord};
use crate::format::refusal::{Name, Refusal, Subject};
use quarry_common::Error;
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::ids::InodeId;
use quarry_common::limits::XATTR_LEN_MAX;
use quarry_common::wire::meta::XattrMode;
use quarry_metaserver_store::Family;

/// The attribute that holds a program's file capabilities (capabilities(7)).
pub const CAPABILITIES: &[u8] = quarry_common::permissions::CAPABILITIES;

/// The inode flag that marks this attribute's presence. Only attributes that ordinary operations consult have one.
fn flag(name: &[u8]) -> Option<Flags> {
    match name {
        ACCESS => Some(Flags::HAS_ACL),
        DEFAULT => Some(Flags::HAS_DEFAULT_ACL),
        CAPABILITIES => Some(Flags::HAS_CAPABILITIES),
        _ => None,
    }
}

/// Writes an attribute. The caller has checked permissions, and writes the record.
pub fn keep(
    txn: &mut Txn<'_>,
    inode: InodeId,
    record: &mut InodeRecord,
    name: &[u8],
    value: &[u8],
    mode: XattrMode,
) -> OpResult<()> {
    let key = keys::xattr(inode, name);
    let before = txn.get::<XattrRecord>(Family::Xattrs, &key)?;
    let is_there = before.is_some();
    match (mode, is_there) {
        (XattrMode::Create, true) => {
            let file = Subject::of(record);
            let name = Name::of(name);
            return Err(Refusal::XattrExists { file, name }.into());
        }
        (XattrMode::Replace, false) => return Err(OpError::Refused(no_attribute(record, name))),
        _ => {}
    }
    if !is_there {
        let names_len = record.xattr_names_len as usize + listed_len(name);
        if names_len > XATTR_LEN_MAX {
            let file = Subject::of(record);
            return Err(Refusal::TooManyXattrs { file }.into());
        }
        record.xattr_names_len = names_len as u32;
    }
    if let Some(before) = before {
        replace(txn, inode, record, &key, &before)?;
    }
    let value = XattrRecord {
        value: value.to_vec(),
        modified_at: txn.version(),
    };
    txn.put(Family::Xattrs, key, &value);
    if let Some(flag) = flag(name) {
        record.flags.set(flag, true);
    }
    Ok(())
}

/// Copies an attribute to history before it is replaced or deleted, if a snapshot needs it.
pub fn replace(
    txn: &mut Txn<'_>,
    inode: InodeId,
    record: &InodeRecord,
    key: &[u8],
    before: &XattrRecord,
) -> OpResult<()> {
    let newest = txn.snapshots()?.newest();
    if newest.is_none_or(|newest| newest < before.modified_at) {
        return Ok(());
    }
    let holders = Holders::of(txn, inode, record)?;
    let old = Old {
        family: Family::Xattrs,
        key,
        modified_at: before.modified_at,
        until: txn.version(),
        value: before.to_bytes_at(txn.level()).into(),
        bytes: 0,
    };
    history::keep(txn, &holders, old)?;
    Ok(())
}

/// Deletes an attribute, and returns whether it existed. The caller has checked permissions, and writes the record.
pub fn forget(
    txn: &mut Txn<'_>,
    inode: InodeId,
    record: &mut InodeRecord,
    name: &[u8],
) -> OpResult<bool> {
    let flag = flag(name);
    if flag.is_some_and(|flag| !record.flags.has(flag)) {
        return Ok(false);
    }
    let key = keys::xattr(inode, name);
    let Some(before) = txn.get::<XattrRecord>(Family::Xattrs, &key)? else {
        return Ok(false);
    };
    replace(txn, inode, record, &key, &before)?;
    txn.delete(Family::Xattrs, key);
    let miscounted = || {
        OpError::Broken(Error::bug(format!(
            "inode {inode} has more attributes than its record counts"
        )))
    };
    let left = (record.xattr_names_len as usize)
        .checked_sub(listed_len(name))
        .ok_or_else(miscounted)?;
    record.xattr_names_len = left as u32;
    if let Some(flag) = flag {
        record.flags.set(flag, false);
    }
    Ok(true)
}

/// The length of a name in a listing, including its NUL.
fn listed_len(name: &[u8]) -> usize {
    name.len() + 1
}

/// The error for a missing attribute.
pub fn no_attribute(record: &InodeRecord, name: &[u8]) -> Error {
    let file = Subject::of(record);
    let name = Name::of(name);
    Refusal::XattrMissing { file, name }.into()
}
