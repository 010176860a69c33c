//! Runs the client library for Python threads: without the GIL, interruptibly, and on a new runtime after `fork`.
//!
//! Library code runs only on the runtime's threads. A forked child has none of them, so it inherits none of their
//! random number generators, which would otherwise repeat the parent's connection ids.

use crate::convert::exception;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use quarry_common::sync::lock;
use quarry_common::task::BoxFuture;
use quarry_common::{Error, Result};
use std::num::NonZero;
use std::sync::Mutex;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// How often a waiting thread lets Python run its signal handlers.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Programs often start one process per core, and each has a runtime.
const WORKERS_MAX: usize = 8;

/// A runtime, and the process that has its threads.
#[derive(Clone, Copy)]
struct ProcessRuntime {
    pid: u32,
    runtime: &'static Runtime,
}

impl ProcessRuntime {
    /// Returns the runtime of this process, and starts it if necessary. An inherited one is leaked, because stopping
    /// it would wait for threads that do not exist.
    fn current(_gil: Python<'_>) -> PyResult<ProcessRuntime> {
        // Only locked under the GIL, which `os.fork` holds too, so a child never inherits it locked.
        static CURRENT: Mutex<Option<ProcessRuntime>> = Mutex::new(None);
        let mut current = lock(&CURRENT);
        if let Some(found) = *current
            && !found.is_inherited()
        {
            return Ok(found);
        }
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let runtime = Builder::new_multi_thread()
            .worker_threads(cores.min(WORKERS_MAX))
            .thread_name("quarry")
            .enable_all()
            .build()?;
        Ok(*current.insert(ProcessRuntime {
            pid: std::process::id(),
            runtime: Box::leak(Box::new(runtime)),
        }))
    }

    fn is_inherited(self) -> bool {
        self.pid != std::process::id()
    }
}

/// Runs `work` on the runtime, and waits for it without the GIL. If a signal handler raises an exception, the work is
/// cancelled.
///
/// In every case `work` has ended when this returns, so it may use memory that the caller keeps alive.
pub(crate) fn run<T: Send + 'static>(
    py: Python<'_>,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> PyResult<T> {
    run_boxed(py, Box::pin(work))
}

fn run_boxed<T: Send + 'static>(
    py: Python<'_>,
    work: BoxFuture<'static, Result<T>>,
) -> PyResult<T> {
    let runtime = ProcessRuntime::current(py)?.runtime;
    let mut task = runtime.spawn(work);
    loop {
        let waited = py.detach(|| {
            runtime.block_on(async { tokio::time::timeout(SIGNAL_CHECK_INTERVAL, &mut task).await })
        });
        if let Ok(joined) = waited {
            return flatten(joined).map_err(|error| exception(py, &error));
        }
        if let Err(raised) = py.check_signals() {
            task.abort();
            py.detach(|| drop(runtime.block_on(task)));
            return Err(raised);
        }
    }
}

/// Returns the result of a task, or an error if it panicked.
pub(crate) fn flatten<T>(joined: Result<Result<T>, tokio::task::JoinError>) -> Result<T> {
    joined.unwrap_or_else(|failure| Err(Error::bug(format!("a task failed: {failure}"))))
}

/// A value that works only in the process that created it. It is dropped on the runtime, and leaked in a forked child,
/// where its destructor could close the parent's session or wait for a lock that no thread releases.
pub(crate) struct ProcessLocal<T: Send + 'static> {
    owner: ProcessRuntime,
    /// `None` only during `drop`.
    value: Option<T>,
}

impl<T: Clone + Send + 'static> ProcessLocal<T> {
    pub(crate) fn new(py: Python<'_>, value: T) -> PyResult<ProcessLocal<T>> {
        Ok(ProcessLocal {
            owner: ProcessRuntime::current(py)?,
            value: Some(value),
        })
    }

    /// Returns a clone of the value, or an error in a forked child.
    pub(crate) fn get(&self) -> PyResult<T> {
        match &self.value {
            Some(value) if !self.owner.is_inherited() => Ok(value.clone()),
            _ => Err(PyValueError::new_err(
                "this object belongs to the parent process: open it again after fork",
            )),
        }
    }
}

impl<T: Send + 'static> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        let value = self.value.take();
        if self.owner.is_inherited() {
            std::mem::forget(value);
        } else {
            self.owner.runtime.spawn(async move { drop(value) });
        }
    }
}
