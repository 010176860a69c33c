//! Sends a transaction whose files are already uploaded. [`Transaction`](crate::Transaction) builds on this.

use crate::client::Client;
use crate::meta::{expect_reply, list_op};
use quarry_common::error::{Code, Result};
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{Op, OpReply, Outcome, Position, Step, Transaction};

impl Client {
    /// Deletes pending files in the background. If that fails, they end with the session.
    pub(crate) fn release_unnamed_later(&self, mut inodes: Vec<InodeId>) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };
        inodes.sort_by_key(|inode| inode.shard());
        for some in inodes.chunk_by(|one, other| one.shard() == other.shard()) {
            let Some(session) = self.context.shared.sessions_of(some[0]).current() else {
                continue;
            };
            let ops = some.iter().map(|&inode| Op::ReleaseUnnamed { inode });
            let list = list_op(ops.collect());
            let context = self.context.clone();
            runtime.spawn(async move {
                if let Err(error) = context.submit_in(Some(session), list).await {
                    tracing::debug!(%error, "cannot delete the files of a failed transaction");
                }
            });
        }
    }

    /// Applies a transaction exactly once, and only in session `only` if that is given.
    #[inline(never)]
    pub(crate) fn transact<'a>(
        &'a self,
        only: Option<SessionId>,
        transaction: &'a Transaction,
    ) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            // Each counter needs at most one repair, unless another client replaces it in between.
            let mut repairs_left = transaction.steps.len() + 2;
            loop {
                let op = Op::Transact(transaction.clone());
                let reply = self.context.submit_in(only, op).await?;
                let outcome = expect_reply!(reply, OpReply::Transacted(outcome) => outcome, "the outcome of a transaction")?;
                match &outcome {
                    Outcome::Aborted {
                        at: at @ Position::Step(step),
                        error,
                    } if error.code == Code::NotSupported && repairs_left > 0 => {
                        let Some(Step::Add { path, .. }) = transaction.steps.get(*step as usize)
                        else {
                            return Ok(outcome);
                        };
                        if let Err(error) = self.store_counter_inline(path).await {
                            return Ok(Outcome::Aborted { at: *at, error });
                        }
                        repairs_left -= 1;
                    }
                    _ => return Ok(outcome),
                }
            }
        })
    }
}
