//! Applies a client's mutation exactly once, unless it has to wait or needs other shards.

use super::{atomically, encode_answer};
use crate::dispatch::{self, delegation};
use crate::engine::sharding::footprint;
use crate::engine::txn::{Actor, AppliedCommand, RunOutcome, Txn};
use crate::format::reply::{Answer, Reply};
use crate::namespace::quota;
use crate::sessions::session::Request;
use bytes::Bytes;
use quarry_common::Result;
use quarry_common::token::Receipt;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::delegation::DelegationOp;
use quarry_common::wire::meta::{Caller, Op};

/// The result of an attempt to run an operation.
enum Attempt {
    /// The operation was applied or refused.
    Answered(Answer),
    /// The operation was rolled back, and the reply tells the leader why. The request is still to be run.
    Deferred(Reply),
}

/// Runs a mutation, or returns the answer that was recorded for the same request.
pub(super) fn apply_once(
    txn: &mut Txn<'_>,
    request: Request,
    caller: &Caller,
    op: &Op,
    confirmed: Result<Vec<Receipt>>,
) -> Result<(Bytes, Option<AppliedCommand>)> {
    let (session, number) = (request.session, request.number);
    if let Some(answer) = request.earlier_answer(txn, op.ends_with_session())? {
        return Ok((answer, None));
    }
    if let Some(journal) = &mut txn.journal {
        journal.set_request(session, number, caller);
    }
    if stores_usage(op) {
        txn.settle_usage()?;
    }
    let answer = match &confirmed {
        Ok(confirmed) => {
            let actor = Actor {
                caller,
                session,
                confirmed,
            };
            match attempt(txn, &actor, op)? {
                Attempt::Answered(answer) => answer,
                Attempt::Deferred(reply) => return Ok((encode_answer(&Ok(reply)), None)),
            }
        }
        Err(error) => Err(error.clone()),
    };
    let answer = request.conclude(txn, &answer)?;
    let ran = AppliedCommand {
        request: Some((session, number)),
        touched: txn.take_touched(),
    };
    Ok((answer, Some(ran)))
}

fn attempt(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &Op) -> Result<Attempt> {
    // A batch is checked against its allowance instead.
    let is_reserved =
        matches!(op, Op::Delegation(DelegationOp::Batch(_))) && txn.level() >= FeatureLevel::V5;
    let has_quotas = quota::begin(txn)? && !is_reserved;
    let run = |txn: &mut Txn<'_>| {
        let reply = dispatch::run(txn, actor, op)?;
        if has_quotas {
            quota::check(txn)?;
        }
        Ok(reply)
    };
    let result = delegation::unless_delegated(txn, actor.session, op, |txn| {
        footprint::unless_locked(txn, |txn| txn.unless_crossing(|txn| atomically(txn, run)))
    });
    Ok(match result? {
        RunOutcome::Recall(roots) => Attempt::Deferred(Reply::Recall(roots)),
        RunOutcome::Locked => Attempt::Deferred(Reply::Locked),
        RunOutcome::CrossesBorder => Attempt::Deferred(quota::deferral(txn)),
        RunOutcome::Ran(result) => Attempt::Answered(result.map(Reply::Op)),
    })
}

/// Whether an operation stores the usage of a directory, which must therefore be current.
fn stores_usage(op: &Op) -> bool {
    matches!(op, Op::TakeSnapshot { .. } | Op::RemoveTree { .. })
}
