//! Runs a metaserver, and starts it again after a failure of its storage.
//!
//! Each attempt has its own tokio runtime. Dropping that runtime ends every task and closes the databases and the port,
//! so a restart within the process begins from the disk alone, exactly as after a crash.

use super::alarm::Alarm;
use super::lock::DirectoryLock;
use super::recovery::{Cause, Recovery};
use super::{Setup, create_directory, has_state, launch, wait_until_leading};
use quarry_common::net::Endpoint;
use quarry_common::task::Stop;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft::{Consensus, Raft, end_process};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The stack of the supervisor's thread, which runs the start-up.
const STACK_LEN: usize = 8 << 20;

/// How long the tasks of a failed metaserver, and then its threads, have to end.
const HALT_TIMEOUT: Duration = Duration::from_secs(10);

/// An attempt that lasted this long resets the count of failures in a row.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// The process ends after this many failures in a row. A full disk does not count.
const FAILURES_MAX: u32 = 8;

/// The delay before a restart grows by this much with each failure in a row, up to [`FAILURES_MAX`] times.
const DELAY_STEP: Duration = Duration::from_secs(1);

/// The handle of the thread that runs a metaserver. Dropping it stops the metaserver and waits for that.
pub(super) struct Supervisor {
    stop: Stop,
    stopped: oneshot::Receiver<Result<()>>,
    thread: Option<JoinHandle<()>>,
}

/// Boxed, so that it is compiled only in this crate. It is `Sync` because the public future that awaits it is.
type Starting = Pin<Box<dyn Future<Output = Result<(Supervisor, SocketAddr)>> + Send + Sync>>;

impl Supervisor {
    /// Returns the metaserver's address when it takes part in its group, or has begun to wait for space or a rebuild.
    pub(super) fn start(setup: Setup) -> Starting {
        Box::pin(async move {
            let stop = Stop::new();
            let (started, address) = oneshot::channel();
            let (ended, stopped) = oneshot::channel();
            let attempts = Attempts {
                setup,
                stop: stop.clone(),
                started: Some(started),
            };
            let thread = std::thread::Builder::new()
                .name("metaserver".to_owned())
                .stack_size(STACK_LEN)
                .spawn(move || drop(ended.send(attempts.supervise())))
                .map_err(|error| no_threads().with_source(error))?;
            let supervisor = Supervisor {
                stop,
                stopped,
                thread: Some(thread),
            };
            let address = address.await.map_err(|_| panicked())??;
            Ok((supervisor, address))
        })
    }

    pub(super) async fn stop(mut self) -> Result<()> {
        self.stop.cancel();
        (&mut self.stopped).await.map_err(|_| panicked())?
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(thread) = self.thread.take() {
            // A panic has been reported already.
            thread.join().ok();
        }
    }
}

fn no_threads() -> Error {
    Error::new(Code::Io, "cannot start the metaserver's threads")
}

fn panicked() -> Error {
    Error::bug("the metaserver's thread panicked")
}

/// The tasks of one attempt.
#[derive(Default)]
pub(super) struct Running {
    pub(super) stop: Stop,
    pub(super) alarm: Arc<Alarm>,
    pub(super) raft: Option<Arc<Raft>>,
}

/// How an attempt ended.
enum Outcome {
    /// The metaserver was asked to stop.
    Stopped,
    /// The metaserver cannot continue.
    Refused(Error),
    /// The metaserver's storage failed. Another attempt may succeed.
    Failed(Cause, Error),
}

impl Outcome {
    /// Classifies a failure of a metaserver that has opened its files.
    fn of_failure(error: Error) -> Outcome {
        match error.code {
            Code::DiskFull => Outcome::Failed(Cause::DiskFull(error.clone()), error),
            Code::ChecksumMismatch | Code::Io => Outcome::Failed(Cause::Failed, error),
            _ => Outcome::Refused(error),
        }
    }

    /// Classifies a failure to prepare the directory or to open its files. Trying again helps only after a full disk.
    fn of_refusal(error: Error) -> Outcome {
        match error.code {
            Code::DiskFull => Outcome::of_failure(error),
            _ => Outcome::Refused(error),
        }
    }
}

/// The state of the supervisor's thread.
struct Attempts {
    setup: Setup,
    stop: Stop,
    /// Taken when the caller of [`Supervisor::start`] has its answer.
    started: Option<oneshot::Sender<Result<SocketAddr>>>,
}

impl Attempts {
    /// Runs the metaserver until it is stopped. If it cannot continue after it has started, ends the process.
    fn supervise(mut self) -> Result<()> {
        let Err(error) = self.repeat() else {
            return Ok(());
        };
        match self.started.take() {
            Some(started) => drop(started.send(Err(error.clone()))),
            None if self.stop.is_stopped() => {}
            None => end_process(&self.setup.config.dir)(&error),
        }
        Err(error)
    }

    fn repeat(&mut self) -> Result<()> {
        let mut cause = Cause::Start;
        let mut failures = 0u32;
        loop {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            let runtime = quarry_common::threads::build(&mut builder);
            let runtime = runtime.map_err(|error| no_threads().with_source(error))?;
            let began = Instant::now();
            let mut lock = None;
            let delay = DELAY_STEP * failures.saturating_sub(1).min(FAILURES_MAX);
            let outcome = runtime.block_on(Box::pin(self.attempt(cause, delay, &mut lock)));
            runtime.shutdown_timeout(HALT_TIMEOUT);
            // After the databases have been closed.
            drop(lock);
            let error;
            (cause, error) = match outcome {
                Outcome::Stopped => return Ok(()),
                Outcome::Refused(error) => return Err(error),
                Outcome::Failed(cause, error) => (cause, error),
            };
            failures = if began.elapsed() < STABLE_AFTER { failures + 1 } else { 1 };
            let gives_up = match cause {
                // A new metaserver has nothing to keep, and its operator is watching.
                Cause::DiskFull(_) => self.started.is_some() && !has_state(&self.setup.config.dir),
                _ => failures > FAILURES_MAX,
            };
            if gives_up || self.stop.is_stopped() {
                return Err(error);
            }
            if !matches!(cause, Cause::DiskFull(_)) {
                tracing::error!("restarting this metaserver to check its files: {error}");
            }
        }
    }

    async fn attempt(
        &mut self,
        cause: Cause,
        delay: Duration,
        lock: &mut Option<DirectoryLock>,
    ) -> Outcome {
        let endpoint = match self.bind(lock) {
            Ok(endpoint) => endpoint,
            Err(error) => return Outcome::Refused(error),
        };
        let address = self.setup.config.listen;
        let started = &mut self.started;
        let verifies_all = matches!(cause, Cause::Failed);
        let replica = self.setup.first_replica();
        let recovery = Recovery {
            setup: &self.setup,
            replica: &replica,
            reason: None,
            endpoint: &endpoint,
            stop: &self.stop,
            waiting: &mut || announce(started, address),
        };
        let prepared = Box::pin(recovery.run(cause, delay)).await;
        let mut running = Running::default();
        let outcome = match prepared {
            Err(error) => Outcome::of_refusal(error),
            Ok(()) if self.stop.is_stopped() => Outcome::Stopped,
            Ok(()) => Box::pin(self.serve(&endpoint, &mut running, verifies_all)).await,
        };
        if matches!(outcome, Outcome::Stopped) {
            // New requests first, then those in progress, then the log and the state.
            let stopping = async {
                running.stop.stop().await;
                endpoint.close("the metaserver is stopping").await;
                match &running.raft {
                    Some(raft) => raft.stop().await,
                    None => Ok(()),
                }
            };
            return tokio::select! {
                stopped = stopping => stopped.map_or_else(Outcome::Refused, |()| Outcome::Stopped),
                error = running.alarm.raised() => {
                    halt(&endpoint, &running).await;
                    Outcome::Refused(error)
                }
            };
        }
        halt(&endpoint, &running).await;
        outcome
    }

    /// Takes the port and then the directory, so that a second metaserver never comes near the state.
    fn bind(&mut self, lock: &mut Option<DirectoryLock>) -> Result<Endpoint> {
        let config = &mut self.setup.config;
        let identity = Arc::clone(&self.setup.identity);
        let endpoint = Endpoint::server(identity, config.listen, |_, _| true)?;
        // Later attempts use the same port, also if the system chose it.
        config.listen = endpoint.local_addr()?;
        create_directory(&config.dir)?;
        *lock = Some(DirectoryLock::take(&config.dir)?);
        Ok(endpoint)
    }

    /// Serves until the metaserver fails or is to stop. `verifies_all` is set after a failure, which any shard's files
    /// may have caused.
    async fn serve(
        &mut self,
        endpoint: &Endpoint,
        running: &mut Running,
        verifies_all: bool,
    ) -> Outcome {
        let mut leading = match Box::pin(launch(&self.setup, endpoint, running, verifies_all)).await
        {
            Ok(leading) => leading,
            Err(error) => {
                // The first failure is the cause of the others.
                let error = running.alarm.failure().unwrap_or(error);
                return match error.code {
                    Code::ChecksumMismatch => Outcome::Failed(Cause::Damaged(error.clone()), error),
                    _ => Outcome::of_refusal(error),
                };
            }
        };
        self.setup.has_run = true;
        let address = self.setup.config.listen;
        let started = &mut self.started;
        let starting = async {
            if let Some(leading) = leading.as_mut().filter(|_| started.is_some())
                && let Err(error) = wait_until_leading(leading).await
            {
                return error;
            }
            announce(started, address);
            std::future::pending::<Error>().await
        };
        let error = tokio::select! {
            biased;
            error = running.alarm.raised() => error,
            () = self.stop.stopped() => return Outcome::Stopped,
            error = starting => error,
        };
        Outcome::of_failure(running.alarm.failure().unwrap_or(error))
    }
}

/// Lets [`Supervisor::start`] return, unless it has.
fn announce(started: &mut Option<oneshot::Sender<Result<SocketAddr>>>, address: SocketAddr) {
    if let Some(started) = started.take() {
        // A caller that has given up also stops the metaserver.
        started.send(Ok(address)).ok();
    }
}

/// Ends the tasks of a failed metaserver without flushing its state. A task that waits for the failed write never ends,
/// and is dropped with the runtime.
async fn halt(endpoint: &Endpoint, running: &Running) {
    running.stop.cancel();
    let halting = async {
        let raft = async {
            if let Some(raft) = &running.raft
                && let Err(error) = raft.halt().await
            {
                tracing::debug!(%error, "Raft did not stop cleanly");
            }
        };
        let closing = endpoint.close("the metaserver is restarting");
        tokio::join!(closing, running.stop.stop(), raft);
    };
    if tokio::time::timeout(HALT_TIMEOUT, halting).await.is_err() {
        tracing::warn!("some tasks of the failed metaserver did not end in time");
    }
}
