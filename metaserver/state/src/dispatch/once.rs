//! Applies the call of a gateway's client at most once.

use super::list;
use crate::dispatch;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::ops::gateway::calls::{by_key, remember};
use quarry_common::Code;
use quarry_common::wire::meta::op::OpFlag;
use quarry_common::wire::meta::{CallKey, Expectation, Op, OpReply, Outcome};
use quarry_metaserver_store::Family;

/// Applies the operations unless the call was applied before. A call that fails is not remembered.
pub fn once(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    key: CallKey,
    expectations: &[Expectation],
    ops: &[Op],
) -> OpResult<OpReply> {
    if !ops.iter().all(|op| op.has(OpFlag::InOnce)) {
        let text = "only changes of names, attributes and snapshots can be applied once per call";
        return Err(OpError::refused(Code::Invalid, text));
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
