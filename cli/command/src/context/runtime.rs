//! The async runtime for commands that act as clients of a cluster.

pub mod readiness;
pub mod service;

use anyhow::Result;
use quarry_admin::future::LocalFuture;
use std::time::Duration;

/// How long a hung disk or an unread pipe may delay the exit of a command.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a client command to completion. Logs only warnings and errors unless `QUARRY_LOG` is set.
///
/// # Errors
/// Returns the command's error.
pub fn run_client(work: impl Future<Output = Result<()>>) -> Result<()> {
    run_boxed(Box::pin(work))
}

/// Like [`run_client`], for a command that stores what it reads from a pipe. See [`super::signals`].
///
/// # Errors
/// Returns the command's error.
pub fn run_pipe_reader(work: impl Future<Output = Result<()>>) -> Result<()> {
    super::signals::block()?;
    run_client(work)
}

fn run_boxed(work: LocalFuture<'_, Result<()>>) -> Result<()> {
    quarry_common::telemetry::init_from(false, tracing::level_filters::LevelFilter::WARN);
    let runtime = quarry_common::threads::build(&mut tokio::runtime::Builder::new_multi_thread())?;
    let done = runtime.block_on(work);
    // Lets an interrupted command remove its temporary files, even those that a thread is still writing.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    done
}
