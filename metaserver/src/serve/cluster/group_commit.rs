//! Commits concurrent changes of the cluster map in one command, because every epoch costs all who follow the map.

use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result, codec};
use serde::Serialize;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::Instant;

/// The limit on the encoded changes of one command, unless it has only one.
const LEN_MAX: usize = 64 << 10;

struct Waiting<T, R> {
    change: T,
    len: usize,
    outcome: oneshot::Sender<Result<R>>,
}

/// The changes that wait for the next commit. The limit on a connection's requests in flight bounds them.
pub(super) struct GroupCommit<T, R> {
    waiting: Mutex<VecDeque<Waiting<T, R>>>,
    /// The end of the last commit. The request that holds the lock commits for the others.
    committed_at: tokio::sync::Mutex<Option<Instant>>,
}

impl<T, R> Default for GroupCommit<T, R> {
    fn default() -> Self {
        GroupCommit {
            waiting: Mutex::default(),
            committed_at: tokio::sync::Mutex::default(),
        }
    }
}

impl<T: Serialize, R> GroupCommit<T, R> {
    /// Returns once `change` is committed, by this call's `commit` or that of a concurrent one. `commit` returns an
    /// outcome for each change, and begins at least `pause` after the previous one. Cancel-safe.
    ///
    /// # Errors
    /// That of the commit or the change, or `Overloaded` if the call that committed it was cancelled.
    pub(super) async fn submit<F: Future<Output = Result<Vec<Result<R>>>>>(
        &self,
        change: T,
        pause: Duration,
        commit: impl Fn(Vec<T>) -> F,
    ) -> Result<R> {
        let (outcome, mut receiver) = oneshot::channel();
        let len = codec::encode(&change).len();
        lock(&self.waiting).push_back(Waiting {
            change,
            len,
            outcome,
        });
        let mut committed_at = self.committed_at.lock().await;
        loop {
            match receiver.try_recv() {
                Ok(outcome) => return outcome,
                Err(TryRecvError::Closed) => {
                    let text = "a change of the cluster map was interrupted: try again";
                    return Err(Error::new(Code::Overloaded, text));
                }
                Err(TryRecvError::Empty) => {}
            }
            if let Some(last) = *committed_at {
                tokio::time::sleep_until(last + pause).await;
            }
            let (changes, senders) = self.take();
            let outcomes = commit(changes).await;
            let outcomes = outcomes
                .unwrap_or_else(|error| senders.iter().map(|_| Err(error.clone())).collect());
            *committed_at = Some(Instant::now());
            for (sender, outcome) in senders.into_iter().zip(outcomes) {
                // A cancelled request needs no outcome.
                sender.send(outcome).ok();
            }
        }
    }

    /// Takes the changes of the next command. Those of cancelled requests may be outdated, and are dropped.
    fn take(&self) -> (Vec<T>, Vec<oneshot::Sender<Result<R>>>) {
        let mut waiting = lock(&self.waiting);
        waiting.retain(|one| !one.outcome.is_closed());
        let mut len = 0;
        let fitting = waiting.iter().take_while(|one| {
            len += one.len;
            len == one.len || len <= LEN_MAX
        });
        let count = fitting.count();
        let taken = waiting.drain(..count);
        taken.map(|one| (one.change, one.outcome)).unzip()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn changes_that_arrive_during_a_commit_share_the_next_as_far_as_they_fit() {
        let (group, counts) = (GroupCommit::default(), Mutex::new(Vec::new()));
        let commit = |changes: Vec<String>| {
            lock(&counts).push(changes.len());
            async move {
                tokio::task::yield_now().await;
                match changes[0].len() {
                    LEN_MAX => Err(Error::new(Code::NotLeader, "deposed")),
                    _ => Ok(changes.iter().map(|change| Ok(change.len())).collect()),
                }
            }
        };
        let (pause, began) = (Duration::from_millis(20), Instant::now());
        let submit = |len| group.submit("x".repeat(len), pause, commit);
        let outcomes: [_; 4] =
            tokio::join!(submit(1), submit(2), submit(3), submit(LEN_MAX)).into();
        let outcomes = outcomes.map(|outcome| outcome.map_err(|error| error.code));
        assert_eq!(outcomes, [Ok(1), Ok(2), Ok(3), Err(Code::NotLeader)]);
        assert_eq!(*lock(&counts), [1, 2, 1]);
        assert!(began.elapsed() >= 2 * pause);
    }
}
