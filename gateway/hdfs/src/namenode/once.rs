//! Applies a change once, even if the client repeats its call at another gateway.

use super::links;
use crate::call::Call;
use crate::error::Result;
use quarry_common::Error;
use quarry_common::wire::meta::{
    Condition, Expectation, Expected, Op, OpReply, Outcome, Step, Transaction,
};

/// Applies operations atomically, unless an earlier attempt of this call did.
pub(super) async fn apply(
    call: &Call,
    expectations: Vec<Expectation>,
    ops: Vec<Op>,
) -> quarry_common::Result<()> {
    let replies = call.client.mutate_once(call.key, expectations, ops).await?;
    match replies.and_then(|mut replies| replies.pop()) {
        Some(OpReply::Transacted(Outcome::Aborted { error, .. })) => Err(error),
        _ => Ok(()),
    }
}

/// Applies a step that changes the entries at `paths`. Fails with `Changed` if there is an entry at `absent`, or if the
/// directory of a path is replaced meanwhile.
pub(super) async fn transact(
    call: &Call,
    paths: &[&[u8]],
    absent: Option<&[u8]>,
    step: Step,
) -> Result<(), Error> {
    let pins: Vec<_> = paths
        .iter()
        .map(|path| links::pin(&call.client, path))
        .collect();
    let pins: Result<Vec<_>, Error> = futures::future::join_all(pins).await.into_iter().collect();
    if pins.is_err() && call.is_retry && call.client.was_applied(call.key).await? {
        return Ok(());
    }
    let condition = absent.map(|path| Condition {
        path: path.to_vec(),
        expected: Expected::Absent,
    });
    let transaction = Transaction {
        conditions: pins?.into_iter().chain(condition).collect(),
        steps: vec![step],
        dry_run: false,
    };
    apply(call, Vec::new(), vec![Op::Transact(transaction)]).await
}

/// Whether this call is a retry of one that took effect. Handlers that read before they write ask this first, because
/// the first attempt may have removed what they read.
pub(super) async fn is_repeated(call: &Call) -> Result<bool> {
    Ok(call.is_retry && call.client.was_applied(call.key).await?)
}
