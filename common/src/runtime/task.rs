//! Named background tasks that stop together, and the panic handler.
//!
//! Tokio compiles its task machinery again for each type that it spawns, so every function here first boxes
//! its argument as a trait object.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A future whose type is erased, so that its code is compiled only in the crate that creates it.
#[doc(hidden)]
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Starts a task like [`tokio::spawn`].
#[doc(hidden)]
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(future) as BoxFuture<'static, T>)
}

/// Runs a function that may block, like [`tokio::task::spawn_blocking`].
#[doc(hidden)]
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    tokio::task::spawn_blocking(Box::new(work) as Box<dyn FnOnce() -> T + Send>)
}

/// Starts tasks, and stops them all. Cheap to clone.
///
/// Each task watches [`Stop::stopped`] and ends by itself. None is aborted.
#[derive(Clone, Debug, Default)]
pub struct Stop {
    token: CancellationToken,
    tasks: TaskTracker,
}

impl Stop {
    /// Creates a handle without tasks.
    pub fn new() -> Stop {
        Stop::default()
    }

    /// A child that can be stopped alone, and also stops with this one. Only its own [`Stop::stop`] waits for its
    /// tasks.
    pub fn part(&self) -> Stop {
        Stop {
            token: self.token.child_token(),
            tasks: TaskTracker::new(),
        }
    }

    /// Starts a task. `name` is for the logs. A task must end soon after [`Stop::stopped`] does.
    pub fn spawn<F>(&self, name: &'static str, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_boxed(name, Box::pin(future));
    }

    fn spawn_boxed(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.tasks.spawn(async move {
            future.await;
            tracing::trace!(task = name, "task ended");
        });
    }

    /// Starts a task that is dropped at its current await point on a stop. The future must be cancel-safe.
    pub fn spawn_cancellable<F>(&self, name: &'static str, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_cancellable_boxed(name, Box::pin(future));
    }

    fn spawn_cancellable_boxed(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        let token = self.token.clone();
        self.spawn(name, async move {
            token.run_until_cancelled(future).await;
        });
    }

    /// Waits until a stop is requested. Cancel-safe.
    pub async fn stopped(&self) {
        self.token.cancelled().await;
    }

    /// Whether a stop was requested.
    pub fn is_stopped(&self) -> bool {
        self.token.is_cancelled()
    }

    /// Waits for `duration`. Returns `false` as soon as a stop is requested. Cancel-safe.
    pub async fn sleep(&self, duration: Duration) -> bool {
        self.token
            .run_until_cancelled(tokio::time::sleep(duration))
            .await
            .is_some()
    }

    /// Asks all tasks to stop, without waiting.
    pub fn cancel(&self) {
        self.token.cancel();
    }

    /// Asks all tasks to stop and waits until each has ended.
    pub async fn stop(&self) {
        self.token.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// Polls with a no-op waker. A task must poll a pending future again with its own waker.
pub fn poll_once<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

/// Makes any later panic abort the process after it is logged. A server that lost a task would keep serving from
/// inconsistent state.
pub fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = std::backtrace::Backtrace::force_capture();
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("?");
        tracing::error!("internal error: thread {name}: {panic}\n{backtrace}");
        // Repeat it without the logger, which may have panicked or be missing.
        crate::note!("quarry: internal error, aborting: thread {name}: {panic}");
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test]
    async fn stop_waits_until_every_task_has_ended() {
        let stop = Stop::new();
        let ended = Arc::new(AtomicUsize::new(0));
        for _ in 0..10 {
            let (watch, ended) = (stop.clone(), ended.clone());
            stop.spawn("test", async move {
                watch.stopped().await;
                tokio::task::yield_now().await;
                ended.fetch_add(1, Ordering::SeqCst);
            });
        }
        stop.spawn_cancellable("endless", std::future::pending());
        assert!(!stop.is_stopped());
        stop.stop().await;
        assert_eq!(ended.load(Ordering::SeqCst), 10);
        assert!(!stop.sleep(Duration::from_secs(3600)).await);
    }

    #[tokio::test]
    async fn a_part_stops_alone_and_with_the_whole() {
        let stop = Stop::new();
        let (one, two) = (stop.part(), stop.part());
        one.stop().await;
        assert!(one.is_stopped() && !two.is_stopped() && !stop.is_stopped());
        stop.stop().await;
        assert!(two.is_stopped());
    }
}
