//! Runs the system calls of small files on a few threads.
//!
//! Handing each file to its own blocking task costs two thread wake-ups, which is more than the calls themselves, and
//! hundreds of threads would contend for the lock of one directory. Here a thread keeps working while files wait, and
//! another one starts only when the backlog grows, as it does on a slow file system.

use quarry_common::error::{Error, Result};
use quarry_common::sync::lock;
use quarry_common::task;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::oneshot;

/// The number of waiting jobs per running thread above which another thread starts.
const BACKLOG_PER_THREAD: usize = 8;

/// A thread delivers its results when it has this many or runs out of work, so that one wake-up serves several files.
const DELIVERED_AT_ONCE: usize = 8;

/// Hands a result to the task that waits for it.
type Delivery = Box<dyn FnOnce()>;

/// Does the work, unless its task has been cancelled.
type Job = Box<dyn FnOnce() -> Option<Delivery> + Send>;

/// A queue of short blocking jobs. Its length is bounded by the number of tasks that wait for one. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct BlockingQueue(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    threads: usize,
}

impl BlockingQueue {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let (sender, receiver) = oneshot::channel();
        self.push(Box::new(move || {
            let result = (!sender.is_closed()).then(work)?;
            Some(Box::new(move || drop(sender.send(result))) as Delivery)
        }));
        receiver.await.map_err(failed)
    }

    fn push(&self, job: Job) {
        let mut state = self.state();
        state.jobs.push_back(job);
        if state.jobs.len() > state.threads * BACKLOG_PER_THREAD {
            state.threads += 1;
            drop(state);
            let queue = self.clone();
            task::spawn_blocking(move || queue.drain());
        }
    }

    /// Takes a job, or else signs the calling thread off.
    fn pop(&self) -> Option<Job> {
        let mut state = self.state();
        let job = state.jobs.pop_front();
        state.threads -= usize::from(job.is_none());
        job
    }

    fn drain(&self) {
        let mut finished: Vec<Delivery> = Vec::with_capacity(DELIVERED_AT_ONCE);
        while let Some(job) = self.pop() {
            // A panic drops the job's sender, which fails its task. The other jobs still need this thread.
            finished.extend(catch_unwind(AssertUnwindSafe(job)).ok().flatten());
            if finished.len() == DELIVERED_AT_ONCE {
                finished.drain(..).for_each(|deliver| deliver());
            }
        }
        finished.into_iter().for_each(|deliver| deliver());
    }
}

/// Runs `work` on `queue`, or without one in a blocking task of its own.
///
/// # Errors
/// `Bug` if it panics.
pub(super) async fn run_on<T: Send + 'static>(
    queue: Option<&BlockingQueue>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    match queue {
        Some(queue) => queue.run(work).await,
        None => task::spawn_blocking(work).await.map_err(failed),
    }
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::bug("a local file task failed").with_source(error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::Code;
    use std::sync::Barrier;
    use tokio::task::JoinSet;

    #[tokio::test]
    async fn every_job_gets_its_own_result_even_if_another_panics() {
        let (queue, mut tasks) = (BlockingQueue::default(), JoinSet::new());
        for number in 0..100 {
            let queue = queue.clone();
            let work = move || match number {
                3 => panic!("a broken job"),
                _ => number,
            };
            tasks.spawn(async move { (number, queue.run(work).await) });
        }
        for (number, result) in tasks.join_all().await {
            let expected = if number == 3 { Err(Code::Bug) } else { Ok(number) };
            assert_eq!(result.map_err(|error| error.code), expected);
        }
    }

    #[tokio::test]
    async fn a_backlog_gets_more_threads() {
        let (queue, mut tasks) = (BlockingQueue::default(), JoinSet::new());
        // The first four jobs finish only if they run at the same time.
        let barrier = Arc::new(Barrier::new(4));
        for number in 0..5 * BACKLOG_PER_THREAD {
            let (queue, barrier) = (queue.clone(), barrier.clone());
            let work = move || (number < 4).then(|| barrier.wait().is_leader());
            tasks.spawn(async move { queue.run(work).await.unwrap() });
        }
        assert_eq!(tasks.join_all().await.iter().flatten().count(), 4);
    }
}
