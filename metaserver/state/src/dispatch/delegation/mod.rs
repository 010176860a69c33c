//! Delegations in the replicated state: granting and returning them, and keeping other changes out of their trees.
//!
//! Only its holder changes a delegated tree, and its names only in batches. Any other mutation that reads one of its inodes or
//! directories, or moves a directory above it, is rolled back and answered with the delegations to recall.

pub mod adoption;
#[cfg(test)]
mod adoption_tests;
mod batch;
#[cfg(test)]
mod prediction_tests;
#[cfg(test)]
mod tests;

use crate::engine::delegations::{self, DelegationRecord, end};
use crate::engine::txn::{Actor, RunOutcome, Txn};
use crate::engine::usage;
use crate::format::op_error::{OpError, OpResult};
use crate::namespace::acls;
use crate::ops::entries::mkdir;
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::delegation::{
    DELEGATED_DEPTH_MAX, DELEGATED_INODES_MAX, DELEGATED_RANGES_MAX, DELEGATIONS_MAX,
    DELEGATIONS_PER_SESSION_MAX, DelegationOp, DelegationReply, Grant, InodeRange,
};
use quarry_common::wire::meta::op::OpFlag;
use quarry_common::wire::meta::quota::Quota;
use quarry_common::wire::meta::{NewMode, Op, OpReply};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::Family;
use std::sync::Arc;

/// Runs one operation on a delegation. Each changes the [`Table`](crate::engine::delegations::Table) last, because a
/// rollback does not restore it.
pub fn run(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &DelegationOp) -> OpResult<OpReply> {
    let reply = match op {
        DelegationOp::Mkdir {
            parent,
            name,
            mode,
            inodes,
        } => make(txn, actor, (*parent, name), *mode, *inodes)?,
        DelegationOp::Adopt { dir, join, inodes } => {
            adoption::adopt(txn, actor, *dir, join, *inodes)?
        }
        DelegationOp::Reserve { root, inodes } => reserve(txn, actor.session, *root, *inodes)?,
        DelegationOp::Batch(batch) => batch::apply(txn, actor, batch)?,
        DelegationOp::Return { roots } => {
            for root in roots {
                if txn.delegations.holder(*root) == Some(actor.session) {
                    end(txn, *root);
                }
            }
            return Ok(OpReply::Nothing);
        }
    };
    Ok(OpReply::Delegation(reply))
}

/// Calls `run`, which applies `op`, and rolls it back if it depends on delegated trees. That includes a refusal: the
/// missing name may be in the holder's queue.
pub(crate) fn unless_delegated<T>(
    txn: &mut Txn<'_>,
    session: SessionId,
    op: &Op,
    run: impl FnOnce(&mut Txn<'_>) -> Result<RunOutcome<T>>,
) -> Result<RunOutcome<T>> {
    let is_holders = matches!(op, Op::Delegation(op) if !matches!(op, DelegationOp::Mkdir { .. }));
    if txn.delegations.is_empty() || is_holders {
        return run(txn);
    }
    let mark = txn.mark();
    let before = Arc::clone(&txn.delegations);
    let run = |txn: &mut Txn<'_>| (run(txn), txn.tracked().needs_quota());
    let ((result, needs_quota), mut entered) = entered_by(txn, run);
    let result = result?;
    // The holder predicts the attributes of its adopted directories.
    let changes_adopted = !matches!(op, Op::PurgeRemoved { .. })
        && op.main_inode().and_then(|it| before.adopter(it)).is_some();
    if keeps_names(op) && !needs_quota && !changes_adopted {
        entered.retain(|root| before.holder(*root) != Some(session));
    }
    if entered.is_empty() {
        return Ok(result);
    }
    txn.roll_back(mark);
    txn.delegations = before;
    Ok(RunOutcome::Recall(entered))
}

/// Calls `run`. Returns its result and the roots of the delegated trees that it depends on.
pub(crate) fn entered_by<T>(
    txn: &mut Txn<'_>,
    run: impl FnOnce(&mut Txn<'_>) -> T,
) -> (T, Vec<InodeId>) {
    let table = Arc::clone(&txn.delegations);
    txn.tracked().track(table);
    let result = run(txn);
    (result, txn.tracked().finish())
}

/// Whether an operation leaves all names alone. A holder may send those outside a batch, so that a large or locked file
/// does not end the delegation.
fn keeps_names(op: &Op) -> bool {
    match op {
        Op::List { ops, .. } => ops.iter().all(keeps_names),
        _ => op.has(OpFlag::KeepsNames),
    }
}

/// Whether the limits allow a session another delegation.
fn has_space(txn: &Txn<'_>, session: SessionId) -> bool {
    txn.delegations.roots().count() < DELEGATIONS_MAX
        && txn.delegations.held_by(session).count() < DELEGATIONS_PER_SESSION_MAX
}

fn make(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    (parent, name): (InodeId, &[u8]),
    mode: NewMode,
    count: u32,
) -> OpResult<DelegationReply> {
    check_count(count).map_err(OpError::Refused)?;
    let OpReply::Attr(attr) = mkdir::mkdir(txn, actor, parent, name, mode)? else {
        return Err(OpError::Broken(Error::bug("mkdir returned no attributes")));
    };
    let root = attr.inode;
    let session = actor.session;
    // A transaction across shards only creates the directory.
    let may_grant = has_space(txn, session) && !txn.is_planning();
    // A `Grant` has no allowance. Below a quota, the client adopts the new directory instead.
    let Some((above, None)) = delegable_path(txn, parent)?.filter(|_| may_grant) else {
        return Ok(DelegationReply::Made { attr, grant: None });
    };
    let record = txn.referred_inode(root)?;
    let default_acl = acls::default(txn.state(), root, &record).map_err(OpError::Broken)?;
    let first = txn.new_inode_ids(root.slot(), count)?;
    let grant = Grant {
        inodes: InodeRange { first, count },
        depth: above.len() as u32,
        default_acl: default_acl.map(|acl| acl.to_bytes()),
    };
    let record = DelegationRecord {
        session,
        granted_at: txn.time(),
        above,
        ranges: vec![grant.inodes],
        unused_from: first,
    };
    txn.put(Family::System, delegations::key(root), &record);
    Arc::make_mut(&mut txn.delegations).insert(root, &record);
    let grant = Some(Box::new(grant));
    Ok(DelegationReply::Made { attr, grant })
}

/// `dir` and all directories above it, and the first of them with a quota. `None` if they are too many, if they do not
/// lead to `/`, or if one has a storage policy, which the holder could not apply.
fn delegable_path(
    txn: &Txn<'_>,
    dir: InodeId,
) -> OpResult<Option<(Vec<InodeId>, Option<InodeId>)>> {
    let mut path = Vec::new();
    let mut next = Some(dir);
    let mut quota = None;
    while let Some(dir) = next {
        let record = txn.referred_ancestor(dir)?;
        if path.len() == DELEGATED_DEPTH_MAX || record.policy != 0 || record.project != 0 {
            return Ok(None);
        }
        if record.quota() != Quota::NONE {
            // Below level 5, the walk's reads must stay those of earlier releases, because they decide about recalls.
            if txn.level() < FeatureLevel::V5 {
                return Ok(None);
            }
            quota.get_or_insert(dir);
        }
        path.push(dir);
        next = usage::parent_of(txn, dir)?;
    }
    Ok((path.last() == Some(&InodeId::ROOT)).then_some((path, quota)))
}

fn reserve(
    txn: &mut Txn<'_>,
    session: SessionId,
    root: InodeId,
    count: u32,
) -> OpResult<DelegationReply> {
    check_count(count).map_err(OpError::Refused)?;
    let mut record = held(txn, session, root)?;
    if record.ranges.len() >= DELEGATED_RANGES_MAX {
        let text = format!(
            "the delegation of directory {root} has reached the limit of {DELEGATED_RANGES_MAX} \
             ranges of inode ids: return it"
        );
        return Err(OpError::refused(Code::TooBig, text));
    }
    let first = txn.new_inode_ids(root.slot(), count)?;
    let range = InodeRange { first, count };
    record.ranges.push(range);
    txn.put(Family::System, delegations::key(root), &record);
    Arc::make_mut(&mut txn.delegations).add_range(root, session, range);
    Ok(DelegationReply::Reserved(range))
}

fn check_count(count: u32) -> Result<()> {
    if (1..=DELEGATED_INODES_MAX).contains(&count) {
        return Ok(());
    }
    let text = format!("invalid number of inode ids {count}: expected 1 to {DELEGATED_INODES_MAX}");
    Err(Error::new(Code::Invalid, text))
}

/// A delegation of the session. `Stale` if it holds none with that root.
fn held(txn: &Txn<'_>, session: SessionId, root: InodeId) -> OpResult<DelegationRecord> {
    let found = txn.get::<DelegationRecord>(Family::System, &delegations::key(root))?;
    let not_held = || {
        let text = format!("session {session} holds no delegation of directory {root}");
        OpError::refused(Code::Stale, text)
    };
    let found = found.filter(|record| record.session == session);
    found.ok_or_else(not_held)
}
