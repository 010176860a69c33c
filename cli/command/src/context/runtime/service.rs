//! The async runtime for commands that serve until a signal arrives.

use anyhow::Result;
use quarry_admin::future::LocalFuture;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::pin::Pin;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// Completes on SIGTERM or Ctrl-C.
pub type Stopped = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The limit on blocking threads. Each disk uses at most 64, so a hung disk cannot starve the
/// others.
const BLOCKING_THREADS_MAX: usize = 4_096;

/// How long a hung disk may delay the exit. Acknowledged writes are already durable by then.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Raises the open-file limit to the hard limit. The default of 1,024 exists only for select(2).
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let most = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, most) {
        tracing::warn!(%error, "cannot raise the open-file limit");
    }
}

/// Runs a server to completion on its own runtime.
///
/// # Errors
/// Returns the error of `body`.
pub fn run(body: impl AsyncFnOnce(Stopped) -> Result<()>) -> Result<()> {
    run_boxed(Box::new(|stopped| Box::pin(body(stopped))))
}

/// The work of a server, boxed so that the runtime is compiled once.
type Body<'a> = Box<dyn FnOnce(Stopped) -> LocalFuture<'a, Result<()>> + 'a>;

fn run_boxed(body: Body<'_>) -> Result<()> {
    quarry_common::telemetry::init(false);
    raise_file_limit();
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime =
        quarry_common::threads::build(builder.max_blocking_threads(BLOCKING_THREADS_MAX))?;
    let done = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let stopped = async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        body(Box::pin(stopped)).await
    });
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    done
}
