//! Write leases: one leased writer per file, fenced by a generation.
//!
//! Nothing here depends on time. A gateway that finds that a holder has been silent for too long revokes its lease.

use crate::engine::txn::{Actor, Txn, load, stale};
use crate::format::access_mask::AccessMask;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{InodeRecord, Record};
use crate::namespace::{access, acls, names};
use crate::ops::entries::{create, unlink};
use crate::ops::files::{commit_extents, contents};
use crate::ops::xattrs;
use quarry_common::ids::{InodeId, Version};
use quarry_common::token::{OpenFileToken, Receipt};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{
    CallKey, Caller, FileKind, GATEWAY_READS_MAX, LABEL_LEN_MAX, LAYOUT_XATTR, Layout, LeaseOp,
    NewExtent, NewMode, OpReply, WriteLease, XattrMode,
};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, try_scan};
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// The stored form of a lease.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeaseRecord(WriteLease);

impl Record for LeaseRecord {
    const WHAT: &'static str = "a write lease";
}

fn key(inode: InodeId) -> Vec<u8> {
    [&b"write_lease/"[..], &inode.0.to_be_bytes()].concat()
}

/// The lease of a file, if it has one.
pub fn of(state: &dyn KvRead, inode: InodeId) -> Result<Option<WriteLease>> {
    Ok(load::<LeaseRecord>(state, Family::System, &key(inode))?.map(|record| record.0))
}

/// A page of this shard's leases, by inode.
pub(crate) fn page(state: &dyn KvRead, after: InodeId) -> Result<Vec<(InodeId, WriteLease)>> {
    let from = key(InodeId(after.0.saturating_add(1)));
    let to = key(InodeId(u64::MAX));
    let mut found = Vec::new();
    try_scan(state, Family::System, &from, Some(&to), |key, value| {
        let id = key
            .last_chunk()
            .ok_or_else(|| Error::malformed("the key of a write lease"))?;
        found.push((
            InodeId(u64::from_be_bytes(*id)),
            LeaseRecord::from_bytes(value)?.0,
        ));
        Ok(if found.len() < GATEWAY_READS_MAX {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(found)
}

fn find(txn: &Txn<'_>, inode: InodeId) -> OpResult<Option<WriteLease>> {
    Ok(txn
        .get::<LeaseRecord>(Family::System, &key(inode))?
        .map(|record| record.0))
}

/// Deletes the lease of a file that is being purged.
pub fn forget(txn: &mut Txn<'_>, inode: InodeId) -> OpResult<()> {
    if txn.level() >= FeatureLevel::V2 && find(txn, inode)?.is_some() {
        txn.delete(Family::System, key(inode));
    }
    Ok(())
}

/// Runs one operation.
pub fn run(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &LeaseOp) -> OpResult<OpReply> {
    match op {
        LeaseOp::Create {
            parent,
            name,
            mode,
            replace,
            layout,
            holder,
            call,
        } => {
            if let Some(reply) = unlink_replaced(txn, actor, (*parent, name), *replace, *call)? {
                return Ok(reply);
            }
            let inode = make(txn, actor, (*parent, name), *mode, *layout)?;
            grant(txn, actor, inode, holder, *call)
        }
        LeaseOp::CreatePath { .. } => Err(OpError::Refused(Error::bug(
            "the path of a new file was not resolved",
        ))),
        LeaseOp::Acquire {
            inode,
            holder,
            call,
        } => {
            if let Some(reply) = repeated(txn, actor, *inode, *call)? {
                return Ok(reply);
            }
            let record = writable(txn, actor, *inode)?;
            if let Some(lease) = find(txn, *inode)? {
                let name = access::shown(&record);
                let text = format!("{name} is being written by {:?}", lease.holder);
                return Err(OpError::refused(Code::Busy, text));
            }
            grant(txn, actor, *inode, holder, *call)
        }
        LeaseOp::Write {
            inode,
            generation,
            extents,
            receipts,
        } => write(txn, actor, (*inode, *generation), extents, receipts),
        LeaseOp::Release { inode, generation } => {
            let (mut record, _) = held(txn, actor, *inode, *generation)?;
            if actor.caller.has_claim(Claim::HdfsRules) {
                (record.mtime, record.ctime) = (txn.time(), txn.time());
                txn.put_inode(*inode, &mut record)?;
            }
            txn.delete(Family::System, key(*inode));
            Ok(OpReply::Attr(txn.attr(*inode, &record)?))
        }
        LeaseOp::Revoke { inode, generation } => {
            let record = writable(txn, actor, *inode)?;
            if find(txn, *inode)?
                .is_some_and(|lease| generation.is_none_or(|only| only == lease.generation))
            {
                txn.delete(Family::System, key(*inode));
            }
            Ok(OpReply::Attr(txn.attr(*inode, &record)?))
        }
    }
}

/// Unlinks a file that is to be replaced. Returns the first reply if this call created that file.
fn unlink_replaced(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    (parent, name): (InodeId, &[u8]),
    replace: bool,
    call: CallKey,
) -> OpResult<Option<OpReply>> {
    let (_, dentry) = names::look_up(txn, actor, parent, name)?;
    let Some(old) = dentry.filter(|old| old.kind == FileKind::File) else {
        return Ok(None);
    };
    let reply = repeated(txn, actor, old.inode, call)?;
    if reply.is_none() && replace {
        writable(txn, actor, old.inode)?;
        unlink::unlink(txn, actor, parent, name)?;
    }
    Ok(reply)
}

fn make(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    (parent, name): (InodeId, &[u8]),
    mode: NewMode,
    layout: Option<Layout>,
) -> OpResult<InodeId> {
    let inode = match create::create(txn, actor, parent, name, mode, true)? {
        OpReply::Attr(attr) | OpReply::Made { attr, .. } => attr.inode,
        _ => {
            return Err(OpError::Refused(Error::bug(
                "creating a file returned no attributes",
            )));
        }
    };
    if let Some(layout) = layout {
        // The new file's mode may not let its owner write it.
        let caller = &Caller {
            superuser: true,
            ..actor.caller.clone()
        };
        let creator = Actor { caller, ..*actor };
        xattrs::set_xattr(
            txn,
            &creator,
            inode,
            LAYOUT_XATTR,
            &layout.to_bytes(),
            XattrMode::Set,
        )?;
    }
    Ok(inode)
}

fn grant(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    holder: &str,
    call: CallKey,
) -> OpResult<OpReply> {
    if holder.len() > LABEL_LEN_MAX {
        let text = format!("the name of a lease holder is limited to {LABEL_LEN_MAX} bytes");
        return Err(OpError::refused(Code::Invalid, text));
    }
    let attr = txn.attr(inode, &txn.inode(inode)?)?;
    let lease = WriteLease {
        holder: holder.to_owned(),
        uid: actor.caller.uid,
        generation: txn.version(),
        acquired_at: txn.time(),
        length: attr.size,
        call,
    };
    txn.put(Family::System, key(inode), &LeaseRecord(lease.clone()));
    Ok(OpReply::Leased {
        attr,
        lease: Box::new(lease),
    })
}

/// Returns the reply again if this call acquired the file's lease.
fn repeated(
    txn: &Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    call: CallKey,
) -> OpResult<Option<OpReply>> {
    let Some(lease) =
        find(txn, inode)?.filter(|lease| (lease.uid, lease.call) == (actor.caller.uid, call))
    else {
        return Ok(None);
    };
    let attr = txn.attr(inode, &txn.inode(inode)?)?;
    Ok(Some(OpReply::Leased {
        attr,
        lease: Box::new(lease),
    }))
}

fn writable(txn: &Txn<'_>, actor: &Actor<'_>, inode: InodeId) -> OpResult<InodeRecord> {
    let record = txn.inode(inode)?;
    contents::check_file(inode, &record).map_err(OpError::Refused)?;
    acls::check(txn, actor, inode, &record, AccessMask::WRITE)?;
    Ok(record)
}

/// Returns a file and its lease if the caller holds that generation.
fn held(
    txn: &Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    generation: Version,
) -> OpResult<(InodeRecord, WriteLease)> {
    let record = txn.inode(inode)?;
    if record.links == 0 {
        return Err(OpError::Refused(stale(inode)));
    }
    match find(txn, inode)? {
        Some(lease) if (lease.uid, lease.generation) == (actor.caller.uid, generation) => {
            Ok((record, lease))
        }
        _ => {
            let text = format!("the write lease on {} has ended", access::shown(&record));
            Err(OpError::refused(Code::Stale, text))
        }
    }
}

/// A holder that is unsure of its last write sends the same bytes again, so a write may start before the end.
fn write(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    (inode, generation): (InodeId, Version),
    extents: &[NewExtent],
    receipts: &[Receipt],
) -> OpResult<OpReply> {
    let (record, mut lease) = held(txn, actor, inode, generation)?;
    let name = || access::shown(&record);
    if record.size != lease.length {
        let text = format!(
            "the length of {} was changed by a writer without the lease",
            name()
        );
        return Err(OpError::refused(Code::Busy, text));
    }
    let mut end = lease.length;
    for extent in extents {
        if extent.offset.0 > end {
            let text = format!(
                "a write at {} would leave a hole in {} from {end}",
                extent.offset.0,
                name()
            );
            return Err(OpError::refused(Code::Invalid, text));
        }
        end = end.max(extent.offset.0.saturating_add(extent.len));
    }
    // Like an open file, a lease survives a change of the mode.
    let caller = &Caller {
        opened: vec![(inode, OpenFileToken::WRITE)],
        ..actor.caller.clone()
    };
    let reply = commit_extents::commit_extents(
        txn,
        &Actor { caller, ..*actor },
        inode,
        extents,
        receipts,
        None,
        None,
    )?;
    lease.length = end;
    txn.put(Family::System, key(inode), &LeaseRecord(lease));
    Ok(reply)
}
