//! Commits written data. The metaserver rejects a commit while a chunk's placement group has too few members or they
//! have not confirmed the chunk yet, so the commit is retried.
//!
//! When membership changes, the metaserver asks the current members to confirm what former members signed. If it
//! reports that a receipt is too old for that, the commit fails at once: waiting cannot help, and only the caller has
//! the data to write again.

use super::RequestContext;
use super::group_commit::is_groupable;
use quarry_common::error::{Code, Result};
use quarry_common::ids::SessionId;
use quarry_common::retry::Backoff;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{Op, OpReply};
use std::time::{Duration, Instant};

/// How often a writer that still has the data starts again after its session was lost or the members of its chunks changed.
pub(crate) const RETRIES_MAX: u32 = 3;

impl RequestContext {
    /// Applies a mutation that carries receipts, retrying while their placement groups are not ready. Small files
    /// that are published concurrently share a request.
    ///
    /// # Errors
    /// The error of the operation; `OldReceipt` if the members of a group changed after the chunk was written.
    pub(crate) async fn commit(&self, op: Op) -> Result<OpReply> {
        self.commit_in(None, op).await
    }

    /// Like [`RequestContext::commit`], but only in session `only` if that is given.
    ///
    /// # Errors
    /// `SessionLost` if that session has ended, in which case nothing was committed; otherwise as for `commit`.
    #[inline(never)]
    pub(crate) fn commit_in(
        &self,
        only: Option<SessionId>,
        op: Op,
    ) -> BoxFuture<'_, Result<OpReply>> {
        Box::pin(async move {
            let begun = Instant::now();
            let deadline = begun + self.shared.options.data_deadline;
            let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(250));
            loop {
                let result = if only.is_none() && is_groupable(&op) {
                    self.mutate_grouped(op.clone()).await
                } else {
                    self.submit_in(only, op.clone()).await
                };
                match result {
                    Err(error)
                        if matches!(
                            error.code,
                            Code::TooFewDisks | Code::NotYet | Code::Overloaded
                        ) && Instant::now() < deadline =>
                    {
                        tracing::debug!(%error, "commit delayed, retrying");
                        self.shared.data.stall_warning.warn(begun, deadline, || {
                            format!("cannot commit the written data yet ({error})")
                        });
                        backoff.wait(deadline).await;
                    }
                    other => return other,
                }
            }
        })
    }
}
