//! Sends a change together with its path, in one request.
//!
//! The metaserver refuses a path with a symbolic link or in another shard, and any such request before feature level 4.
//! The handler then resolves the path with [`links`](super::links).

use crate::call::Call;
use quarry_common::ids::Uid;
use quarry_common::sync::lock;
use quarry_common::wire::meta::direct::{Change, DirectOp};
use quarry_common::wire::meta::{Op, OpReply};
use quarry_common::{Code, Result};
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long the gateway resolves a user's paths itself after a refusal, which has cost a log entry.
const PAUSE: Duration = Duration::from_secs(10);

/// The time of each user's last refusal. The cluster's accounts bound its size.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<HashMap<Uid, Instant>>);

/// Returns the result of a change, or `None` if nothing has happened and the caller must resolve the path.
pub(crate) async fn apply(call: &Call, path: &[u8], change: Change) -> Option<Result<OpReply>> {
    let refusals = &call.gateway.direct_refusals.0;
    let uid = call.caller.uid;
    if lock(refusals)
        .get(&uid)
        .is_some_and(|at| at.elapsed() < PAUSE)
    {
        return None;
    }
    // A repeated create finds its own lease.
    let is_idempotent = matches!(
        change,
        Change::Create { .. } | Change::Mkdir { .. } | Change::SetAttr(_)
    );
    let path = path.to_vec();
    let mut op = Op::Direct(Box::new(DirectOp { path, change }));
    if !is_idempotent {
        op = Op::Once {
            key: call.key,
            expectations: Vec::new(),
            ops: vec![op],
        };
    }
    match call.client.mutate(op).await {
        Err(error)
            if matches!(
                error.code,
                Code::TooManySymlinks | Code::CrossDevice | Code::NotSupported
            ) =>
        {
            lock(refusals).insert(uid, Instant::now());
            None
        }
        result => Some(result),
    }
}
