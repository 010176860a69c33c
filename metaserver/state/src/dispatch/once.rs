//! Applies the call of a gateway's client at most once.

use super::list;
use crate::dispatch;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::OpResult;
use crate::ops::gateway::calls::{by_key, remember};
use quarry_common::wire::meta::{CallKey, Expectation, Op, OpReply, Outcome};
use quarry_common::{Code, Error};
use quarry_metaserver_store::Family;

/// Applies the operations unless the call was applied before. A call that fails is not remembered.
pub fn once(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    key: CallKey,
    expectations: &[Expectation],
    ops: &[Op],
) -> OpResult<OpReply> {
    if !ops.iter().all(is_allowed) {
        let text = "only changes of names, attributes and snapshots can be applied once per call";
        return Err(Error::new(Code::Invalid, text).into());
    }
    let uid = actor.caller.uid;
    if txn.get_bytes(Family::System, &by_key(uid, key))?.is_some() {
        return Ok(OpReply::Nothing);
    }
    let reply = match (expectations, ops) {
        ([], [op]) => match dispatch::run(txn, actor, op)? {
            aborted @ OpReply::Transacted(Outcome::Aborted { .. }) => {
                return Ok(OpReply::List(vec![aborted]));
            }
            reply => OpReply::List(vec![reply]),
        },
        _ => list::list(txn, actor, expectations, ops)?,
    };
    remember(txn, uid, key)?;
    Ok(reply)
}

/// The leader does not look inside a call, so it must hold nothing that the leader prepares or completes.
#[deny(clippy::wildcard_enum_match_arm)]
fn is_allowed(op: &Op) -> bool {
    match op {
        Op::Mkdir { .. }
        | Op::MkdirInShard { .. }
        | Op::Symlink { .. }
        | Op::Link { .. }
        | Op::Unlink { .. }
        | Op::Rmdir { .. }
        | Op::RemoveTree { .. }
        | Op::Rename { .. }
        | Op::SetAttr { .. }
        | Op::SetXattr { .. }
        | Op::RemoveXattr { .. }
        | Op::Clone(_)
        | Op::TakeSnapshot { .. }
        | Op::ChangeSnapshot { .. }
        | Op::Direct(_)
        | Op::Transact(_) => true,
        Op::Create { .. }
        | Op::MakeNode { .. }
        | Op::Publish(_)
        | Op::CreateUnnamed { .. }
        | Op::CommitExtents { .. }
        | Op::Append { .. }
        | Op::GrantRange { .. }
        | Op::List { .. }
        | Op::Lock { .. }
        | Op::Unlock { .. }
        | Op::Undelete { .. }
        | Op::SetUndelete { .. }
        | Op::AddSchedule { .. }
        | Op::SetSchedule { .. }
        | Op::ChangeSchedule { .. }
        | Op::ReleaseUnnamed { .. }
        | Op::PurgeRemoved { .. }
        | Op::Delegation(_)
        | Op::Lease(_)
        | Op::Once { .. }
        | Op::PublishPath(_)
        | Op::Object(_)
        | Op::SetQuota { .. } => false,
    }
}
