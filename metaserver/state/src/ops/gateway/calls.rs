//! Remembers the calls of gateways' clients, so that one that is retried at another gateway happens once.
//!
//! The calls form a queue in the order of their application. Each new call evicts up to two expired ones, so the queue
//! needs no scan and no background work.

use crate::engine::sharding::recorder;
use crate::engine::txn::{Txn, load};
use crate::format::op_error::OpResult;
use crate::format::records::Record;
use crate::format::step::Update;
use quarry_common::Result;
use quarry_common::ids::Uid;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::CallKey;
use quarry_metaserver_store::{Family, KvRead};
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

pub(crate) fn by_key(uid: Uid, key: CallKey) -> Vec<u8> {
    [&b"call/"[..], &uid.0.to_be_bytes(), &key.0].concat()
}

/// Whether a call was applied and is still remembered.
pub fn is_applied(state: &dyn KvRead, uid: Uid, key: CallKey) -> Result<bool> {
    Ok(load::<CallRecord>(state, Family::System, &by_key(uid, key))?.is_some())
}

pub(crate) fn remember(txn: &mut Txn<'_>, uid: Uid, key: CallKey) -> OpResult<()> {
    let (shard, at) = (txn.shard(), txn.time());
    recorder::record_update(txn, || Update::Call(shard, key));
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
