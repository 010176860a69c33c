//! Remembers the calls of gateways' clients, so that one that is retried at another gateway happens once.
//!
//! The calls form a queue in the order of their application. Each new call evicts up to two expired ones, so the queue
//! needs no scan and no background work.

use crate::kv::{Family, KvRead};
use crate::state::op_error::OpResult;
use crate::state::records::Record;
use crate::state::transaction::Update;
use crate::state::txn::{Actor, Txn, load};
use crate::state::{ops, planning};
use quarry_common::ids::Uid;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{CallKey, Expectation, Op, OpReply, Outcome};
use quarry_common::{Code, Error, Result};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a call is remembered at least. HDFS keeps its retry cache as long.
pub const REMEMBERED_FOR: Duration = Duration::from_secs(600);

const QUEUE_KEY: &[u8] = b"calls";

/// The positions of the oldest call and of the next one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CallQueueRecord {
    first: u64,
    next: u64,
}

impl Record for CallQueueRecord {
    const WHAT: &'static str = "the queue of gateway calls";
}

/// An applied call. It is stored under its position and under its key.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct CallRecord {
    uid: Uid,
    key: CallKey,
    at: Nanos,
}

impl Record for CallRecord {
    const WHAT: &'static str = "a gateway call";
}

fn by_position(position: u64) -> Vec<u8> {
    [&b"call_at/"[..], &position.to_be_bytes()].concat()
}

fn by_key(uid: Uid, key: CallKey) -> Vec<u8> {
    [&b"call/"[..], &uid.0.to_be_bytes(), &key.0].concat()
}

/// Whether a call was applied and is still remembered.
pub fn is_applied(state: &dyn KvRead, uid: Uid, key: CallKey) -> Result<bool> {
    Ok(load::<CallRecord>(state, Family::System, &by_key(uid, key))?.is_some())
}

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
        ([], [op]) => match ops::run(txn, actor, op)? {
            aborted @ OpReply::Transacted(Outcome::Aborted { .. }) => {
                return Ok(OpReply::List(vec![aborted]));
            }
            reply => OpReply::List(vec![reply]),
        },
        _ => ops::list::list(txn, actor, expectations, ops)?,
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

pub(in crate::state) fn remember(txn: &mut Txn<'_>, uid: Uid, key: CallKey) -> OpResult<()> {
    let (shard, at) = (txn.shard(), txn.time());
    planning::record_update(txn, || Update::Call(shard, key));
    let call = CallRecord { uid, key, at };
    let mut queue: CallQueueRecord = txn.get(Family::System, QUEUE_KEY)?.unwrap_or_default();
    for position in (queue.first..queue.next).take(2) {
        let oldest = txn.get::<CallRecord>(Family::System, &by_position(position))?;
        let Some(oldest) = oldest.filter(|oldest| call.at.since(oldest.at) > REMEMBERED_FOR) else {
            break;
        };
        txn.delete(Family::System, by_position(position));
        txn.delete(Family::System, by_key(oldest.uid, oldest.key));
        queue.first = position + 1;
    }
    txn.put(Family::System, by_position(queue.next), &call);
    txn.put(Family::System, by_key(call.uid, call.key), &call);
    queue.next += 1;
    txn.put(Family::System, QUEUE_KEY.to_vec(), &queue);
    Ok(())
}
