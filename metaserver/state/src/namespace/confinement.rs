//! Confines the requests of a client machine to its directories.
//!
//! Requests name inodes, so each inode's way up is checked, and not the path by which the client has found it.

use crate::engine::txn::{Txn, load};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::InodeRecord;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::delegation::DelegationOp;
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{Caller, Expectation, FileKind, Op};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// The most ancestors and hard links that one check reads.
const VISITED_MAX: usize = 4_096;

/// Where an inode is for a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// The ordinary permissions apply.
    Inside,
    /// An ancestor of the caller's directories. It shows its attributes, and the names that lead to them.
    Above,
    Outside,
}

/// A file is inside if any of its names is, or if the caller has it open. A removed inode is where it was last.
pub(crate) fn reach(state: &dyn KvRead, caller: &Caller, inode: InodeId) -> Result<Reach> {
    let is_open = || caller.has_open(inode, 4) || caller.has_open(inode, 2);
    if !caller.is_confined() || caller.has_claim(Claim::Within(InodeId::ROOT)) || is_open() {
        return Ok(Reach::Inside);
    }
    let mut next = vec![inode];
    let mut visited = BTreeSet::new();
    while let Some(at) = next.pop().filter(|_| visited.len() < VISITED_MAX) {
        if caller.has_claim(Claim::Within(at)) {
            return Ok(Reach::Inside);
        }
        if visited.insert(at)
            && let Some(record) = load::<InodeRecord>(state, Family::Inodes, &keys::inode(at))?
        {
            if record.links > 1 {
                next.extend(linked_in(state, at)?);
            }
            next.push(directory_of(&record)?);
        }
    }
    if caller.has_claim(Claim::Through(inode)) {
        return Ok(Reach::Above);
    }
    Ok(Reach::Outside)
}

fn directory_of(record: &InodeRecord) -> Result<InodeId> {
    if let Some(key) = record.removed_name() {
        return Ok(keys::parse_removed(key)?.0);
    }
    Ok(match record.target.first_chunk() {
        Some(dir) if record.kind == FileKind::File => InodeId(u64::from_be_bytes(*dir)),
        _ => record.parent,
    })
}

/// The directories of a file's names.
fn linked_in(state: &dyn KvRead, file: InodeId) -> Result<Vec<InodeId>> {
    let from = keys::inode(file);
    let mut dirs = Vec::new();
    let to = after_prefix(&from);
    try_scan(state, Family::Names, &from, to.as_deref(), |key, _| {
        dirs.push(keys::parse_name(key)?.1);
        if dirs.len() < VISITED_MAX {
            return Ok(ControlFlow::Continue(()));
        }
        Ok(ControlFlow::Break(()))
    })?;
    Ok(dirs)
}

pub(crate) fn outside(code: Code) -> Error {
    let text = "outside the directories of this machine, which 'quarry whoami' lists";
    Error::new(code, text)
}

/// Refuses an inode that is not inside. `state` may be that of a snapshot.
pub(crate) fn check(state: &dyn KvRead, caller: &Caller, inode: InodeId) -> OpResult<()> {
    match reach(state, caller, inode).map_err(OpError::Broken)? {
        Reach::Inside => Ok(()),
        Reach::Above | Reach::Outside => Err(OpError::Refused(outside(Code::AccessDenied))),
    }
}

/// Checks the main inode of an operation, which its owner or a token's holder may change without a permission check.
pub(crate) fn check_op(txn: &Txn<'_>, caller: &Caller, op: &Op) -> OpResult<()> {
    if !caller.is_confined() {
        return Ok(());
    }
    let inodes = match op {
        Op::List { expectations, .. } | Op::Once { expectations, .. } => {
            expectations.iter().map(Expectation::inode).collect()
        }
        // These resolve paths, and then dispatch operations on inodes.
        Op::Transact(_) | Op::PublishPath(_) => Vec::new(),
        // These give up what the session holds.
        Op::Unlock { .. } | Op::ReleaseUnnamed { .. } => Vec::new(),
        // These use a delegation that the session holds. The steps of a batch come here one by one.
        Op::Delegation(
            DelegationOp::Reserve { .. } | DelegationOp::Batch(_) | DelegationOp::Return { .. },
        ) => Vec::new(),
        Op::Delegation(DelegationOp::Mkdir { .. })
        | Op::Lease(_)
        | Op::Object(_)
        | Op::Direct(_) => {
            let text = "a machine's identity cannot be used for gateways";
            return Err(OpError::refused(Code::NotPermitted, text));
        }
        _ => Vec::from_iter(op.main_inode()),
    };
    for inode in inodes {
        // The operation itself reports an inode that is gone.
        if txn.find_inode(inode)?.is_some() {
            check(txn.state(), caller, inode)?;
        }
    }
    Ok(())
}
