//! Hands the batcher's entries to openraft, and ends the wait for them when the leadership is lost.

use super::{Inner, failed, stopping};
use crate::acknowledged::Acknowledged;
use crate::batcher::Propose;
use crate::election::{not_leader, redirect};
use crate::pipeline::Pipeline;
use crate::types::Pending;
use bytes::Bytes;
use openraft::error::ClientWriteError;
use quarry_common::{Code, Error};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Submits entries to openraft.
pub(super) struct Proposals {
    pub(super) inner: Inner,
    pub(super) leading: watch::Receiver<Option<u64>>,
    pub(super) pipeline: Arc<Pipeline>,
    pub(super) acknowledged: Arc<Acknowledged>,
}

impl Propose for Proposals {
    fn commit_time(&self) -> Duration {
        self.pipeline.commit_time()
    }

    fn propose(&self, entry: Bytes) -> Pending<'_, Pending<'static, Bytes>> {
        Box::pin(async move {
            let mut leading = self.leading.clone();
            let Some(term) = *leading.borrow_and_update() else {
                return Err(redirect(&self.inner));
            };
            let own = {
                let metrics = self.inner.metrics();
                let metrics = metrics.borrow();
                self.acknowledged.set_membership(&metrics.membership_config);
                metrics.id
            };
            let answer = self.inner.client_write_ff(entry).await.map_err(failed)?;
            let answer: Pending<'static, Bytes> = Box::pin(async move {
                let answered = async {
                    match answer.await {
                        Ok(Ok(response)) => Ok(response.data),
                        Ok(Err(ClientWriteError::ForwardToLeader(leader))) => Err(not_leader(
                            own,
                            leader.leader_id,
                            leader.leader_node.as_ref(),
                        )),
                        Ok(Err(ClientWriteError::ChangeMembershipError(error))) => Err(Error::bug(
                            format!("a command was treated as a membership change: {error}"),
                        )),
                        Err(_) => Err(stopping()),
                    }
                };
                // openraft may never answer the entry of a deposed leader, for example if a snapshot covers it.
                tokio::select! {
                    biased;
                    answer = answered => answer,
                    _ = leading.wait_for(|now| *now != Some(term)) => Err(Error::new(
                        Code::Disconnected,
                        "this metaserver is no longer the leader: the request may or may not have been applied",
                    )),
                }
            });
            Ok(answer)
        })
    }
}
