//! Shares one read barrier among all waiting reads.
//!
//! A barrier proves that this metaserver was the leader at some moment after the barrier started, and that everything
//! committed until then is applied. A read may only use a barrier that starts after it arrives. So all reads that
//! arrive during one barrier share the next.

use crate::election::{not_leader, redirect};
use crate::group::failed;
use crate::types::{NodeId, Pending, Types};
use openraft::BasicNode;
use openraft::error::{CheckIsLeaderError, RaftError};
use quarry_common::task;
use quarry_common::{Code, Error, Result};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot, watch};

/// The limit on queued reads. More are refused with `Overloaded`.
const WAITING_MAX: usize = 16_384;

/// The delay before retrying a barrier that failed immediately.
const BARRIER_AGAIN_AFTER: Duration = Duration::from_millis(10);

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

/// Runs one barrier. A majority that is late is asked again for up to `within`, because a slow sync is no reason to
/// redirect the readers.
pub(crate) async fn pass_barrier(
    inner: openraft::Raft<Types>,
    leading: watch::Receiver<Option<u64>>,
    within: Duration,
) -> Result<()> {
    let until = Instant::now() + within;
    let own = inner.metrics().borrow().id;
    loop {
        if leading.borrow().is_none() {
            return Err(redirect(&inner));
        }
        let passed = tokio::time::timeout(within, inner.ensure_linearizable()).await;
        let error = match passed {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => barrier_failed(own, error),
            Err(_) => too_few("timed out waiting for a quorum"),
        };
        if error.code != Code::Unreachable || Instant::now() >= until {
            return Err(error);
        }
        // Members reject a removed leader immediately, so pause to avoid a busy loop.
        tokio::time::sleep(BARRIER_AGAIN_AFTER).await;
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
    use std::sync::Arc;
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
