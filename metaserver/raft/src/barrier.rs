//! Shares one read barrier among all waiting reads.
//!
//! A barrier proves that this metaserver was the leader at some moment after the barrier started, and that everything
//! committed until then is applied. A read may only use a barrier that starts after it arrives. So all reads that
//! arrive during one barrier share the next.

use crate::Network;
use crate::election::{not_leader, redirect};
use crate::group::failed;
use crate::transport::wire::{RaftCall, RaftReply};
use crate::types::{LogId, NodeId, Pending, Types, server_id};
use openraft::BasicNode;
use openraft::error::{CheckIsLeaderError, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use quarry_common::ids::ShardId;
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::{Code, Error, Result};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

/// The limit on queued reads. More are refused with `Overloaded`.
const WAITING_MAX: usize = 16_384;

/// The delay before retrying a barrier that failed immediately.
const BARRIER_AGAIN_AFTER: Duration = Duration::from_millis(10);

/// If the nearest majority takes longer than this, all voters are asked, and so they are for [`ASK_ALL_FOR`] afterwards.
const NEAREST_TIMEOUT: Duration = Duration::from_millis(5);
const ASK_ALL_FOR: Duration = Duration::from_secs(1);

/// Runs barriers, one at a time.
pub(crate) struct Barrier {
    queue: mpsc::Sender<oneshot::Sender<Result<()>>>,
}

impl Barrier {
    /// Starts the task; `pass` is one barrier.
    pub(crate) fn start(
        pass: impl Fn() -> Pending<'static, ()> + Send + Sync + 'static,
    ) -> Barrier {
        let (queue, mut waiting) = mpsc::channel::<oneshot::Sender<Result<()>>>(WAITING_MAX);
        task::spawn(async move {
            let mut readers = Vec::new();
            while waiting.recv_many(&mut readers, WAITING_MAX).await > 0 {
                let passed = pass().await;
                for reader in readers.drain(..) {
                    // The read may have been cancelled.
                    reader.send(passed.clone()).ok();
                }
            }
        });
        Barrier { queue }
    }

    /// Returns when a barrier that began after this call has passed.
    pub(crate) async fn wait(&self) -> Result<()> {
        let (reader, passed) = oneshot::channel();
        self.queue.try_send(reader).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Error::new(
                Code::Overloaded,
                format!("{WAITING_MAX} reads are already queued: try again later"),
            ),
            mpsc::error::TrySendError::Closed(_) => stopping(),
        })?;
        passed.await.map_err(|_| stopping())?
    }
}

fn stopping() -> Error {
    Error::new(Code::Stopping, "this metaserver is stopping")
}

/// Confirms the leadership with a majority of the voters.
pub(crate) struct Quorum {
    inner: openraft::Raft<Types>,
    leading: watch::Receiver<Option<u64>>,
    network: Network,
    shard: ShardId,
    ask_all_until: Mutex<Instant>,
}

impl Quorum {
    pub(crate) fn new(
        inner: openraft::Raft<Types>,
        leading: watch::Receiver<Option<u64>>,
        network: Network,
        shard: ShardId,
    ) -> Arc<Quorum> {
        Arc::new(Quorum {
            inner,
            leading,
            network,
            shard,
            ask_all_until: Mutex::new(Instant::now()),
        })
    }

    /// Runs one barrier. A majority that is late is asked again for a while, because a slow sync is no reason to redirect
    /// the readers.
    pub(crate) async fn pass(self: Arc<Self>) -> Result<()> {
        let within = self.network.timing().barrier_timeout() + self.network.syncs().contact_slack();
        let until = Instant::now() + within;
        let own = self.inner.metrics().borrow().id;
        loop {
            if self.leading.borrow().is_none() {
                return Err(redirect(&self.inner));
            }
            let error = match tokio::time::timeout(within, self.attempt(own)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => error,
                Err(_) => too_few("timed out waiting for a quorum"),
            };
            if error.code != Code::Unreachable || Instant::now() >= until {
                return Err(error);
            }
            // Members reject a removed leader immediately, so pause to avoid a busy loop.
            tokio::time::sleep(BARRIER_AGAIN_AFTER).await;
        }
    }

    async fn attempt(&self, own: NodeId) -> Result<()> {
        if Instant::now() >= *lock(&self.ask_all_until) {
            if let Ok(Some(committed)) =
                tokio::time::timeout(NEAREST_TIMEOUT, self.ask_nearest(own)).await
            {
                let mut metrics = self.inner.metrics();
                let applied = metrics.wait_for(|now| now.last_applied >= Some(committed));
                return applied.await.map(drop).map_err(|_| stopping());
            }
            *lock(&self.ask_all_until) = Instant::now() + ASK_ALL_FOR;
        }
        let passed = self.inner.ensure_linearizable().await;
        passed.map(drop).map_err(|error| barrier_failed(own, error))
    }

    /// Sends heartbeats to just enough voters for a majority, and returns the commit index from before that. Anything
    /// unusual returns `None`, and is left to openraft, which asks all voters and reports the error.
    async fn ask_nearest(&self, own: NodeId) -> Option<LogId> {
        // This passes through openraft's task, so a leader whose disk hangs falls silent and is replaced.
        let state = self.inner.with_raft_state(|state| {
            let members = Arc::clone(state.membership_state.effective());
            (*state.vote_ref(), state.committed, members)
        });
        let Ok((vote, Some(committed), members)) = state.await else {
            return None;
        };
        let [voters] = &members.membership().get_joint_config()[..] else {
            return None;
        };
        let leads = vote.committed && vote.leader_id.node_id == own && voters.contains(&own);
        if !leads || committed.leader_id != vote.leader_id {
            return None;
        }
        let others = voters.iter().filter(|id| **id != own);
        let mut nearest: Vec<_> = others
            .filter_map(|id| Some((self.network.round_trip(server_id(*id))?, *id)))
            .collect();
        nearest.sort_unstable();
        let mut asked = JoinSet::new();
        for (_, id) in nearest.get(..voters.len() / 2)? {
            let address = members.membership().get_node(id)?.addr.clone();
            let network = self.network.clone();
            let shard = self.shard;
            let to = server_id(*id);
            let call = RaftCall::Append(AppendEntriesRequest {
                vote,
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            });
            let timeout = network.timing().heartbeat_timeout();
            asked.spawn(async move { network.call(shard, to, &address, call, timeout).await });
        }
        while let Some(reply) = asked.join_next().await {
            if !matches!(
                reply,
                Ok(Ok(RaftReply::Append(AppendEntriesResponse::Success)))
            ) {
                return None;
            }
        }
        Some(committed)
    }
}

fn barrier_failed(
    own: NodeId,
    error: RaftError<NodeId, CheckIsLeaderError<NodeId, BasicNode>>,
) -> Error {
    match error {
        RaftError::APIError(CheckIsLeaderError::ForwardToLeader(leader)) => {
            not_leader(own, leader.leader_id, leader.leader_node.as_ref())
        }
        RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(error)) => {
            too_few(&error.to_string())
        }
        RaftError::Fatal(error) => failed(error),
    }
}

fn too_few(why: &str) -> Error {
    Error::new(
        Code::Unreachable,
        format!("too few metaservers are reachable: {why}; try again"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::sync::Semaphore;

    #[tokio::test]
    async fn readers_that_arrive_while_a_barrier_runs_share_the_next_one() {
        let begun = Arc::new(AtomicUsize::new(0));
        let gate = Arc::new(Semaphore::new(0));
        let barrier = {
            let (begun, gate) = (Arc::clone(&begun), Arc::clone(&gate));
            Arc::new(Barrier::start(move || {
                let (begun, gate) = (Arc::clone(&begun), Arc::clone(&gate));
                Box::pin(async move {
                    begun.fetch_add(1, Ordering::SeqCst);
                    gate.acquire().await.unwrap().forget();
                    Ok(())
                })
            }))
        };
        let read = || {
            let barrier = Arc::clone(&barrier);
            tokio::spawn(async move { barrier.wait().await })
        };
        let first = read();
        while begun.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        let others: Vec<_> = (0..100).map(|_| read()).collect();
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        gate.add_permits(1);
        first.await.unwrap().unwrap();
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(
            others.iter().all(|other| !other.is_finished()),
            "they use a barrier of their own"
        );
        gate.add_permits(10);
        for other in others {
            other.await.unwrap().unwrap();
        }
        assert_eq!(begun.load(Ordering::SeqCst), 2);
    }
}
