//! `quarry lock`: runs a command while holding a cluster-wide lock.

mod supervisor;

use self::supervisor::signals::{Received, Signals};
use self::supervisor::{Ending, Order, Supervisor};
use crate::context::runtime::run_client;
use crate::context::{Context, connect};
use crate::error::{Exit, report_one};
use crate::os::umask::new_mode;
use crate::parse::path::RemotePath;
use crate::parse::value;
use anyhow::{Result, anyhow};
use quarry_client::{Client, ClientFile, LockOptions, Options, PathLock};
use quarry_common::Code;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::process::Command;
use std::time::Duration;

/// The exit code after the lock was lost: `EX_TEMPFAIL` of sysexits.h.
const LOST: u8 = 75;

/// How long the release of the lock may delay the exit. It covers a failover.
const RELEASE_WITHIN: Duration = Duration::from_secs(15);

/// Run a command while holding a cluster-wide lock
///
/// Locks PATH, which is created if it is missing, runs COMMAND, and releases the
/// lock when COMMAND ends. This is the lock that flock(1) takes on a mount.
///
/// COMMAND gets a fencing number in $QUARRY_FENCE, which is greater than that of
/// every earlier holder. If this process is killed or the lock is lost, COMMAND
/// and all processes that it has started are killed.
///
/// Exit codes:
///   that of COMMAND, or 128 plus the signal that ended it
///   1    the lock is held by another process (see -E), or cannot be taken
///   75   the lock was lost, and COMMAND was stopped
///   126  COMMAND cannot be run
///   127  COMMAND was not found
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Lock {
    /// Take a shared lock, which excludes only exclusive ones
    #[arg(short, long, overrides_with = "exclusive")]
    shared: bool,
    /// Take an exclusive lock (the default)
    #[arg(short = 'x', long, short_alias = 'e', overrides_with = "shared")]
    exclusive: bool,
    /// Fail instead of waiting if the lock is held
    #[arg(short, long, aliases = ["nb", "nonblocking"])]
    nonblock: bool,
    /// Fail if the lock is still held after this time, such as 10, 0.5 or 2min
    #[arg(short, long, visible_alias = "timeout", value_name = "SECONDS", value_parser = value::seconds)]
    wait: Option<Duration>,
    /// Exit code if -n or -w gives up
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = 1)]
    conflict_exit_code: u8,
    /// Run this command line with 'sh -c'
    #[arg(
        short = 'c',
        long = "command",
        value_name = "LINE",
        conflicts_with = "words"
    )]
    line: Option<OsString>,
    /// File to lock in the cluster
    path: OsString,
    /// Command to run, and its arguments
    #[arg(
        value_name = "COMMAND",
        trailing_var_arg = true,
        required_unless_present = "line"
    )]
    words: Vec<OsString>,
}

impl Lock {
    /// Runs the command. It must be called before any thread is started.
    ///
    /// # Errors
    /// The lock cannot be taken or is lost, or the command fails.
    pub fn run(self, context: &Context) -> Result<()> {
        let path = RemotePath::parse(&self.path)?;
        let found = ClientFile::find(context.cluster.as_deref())?;
        let mut command = self.command();
        command.env("QUARRY_LOCK", OsStr::from_bytes(path.bytes()));
        let mut supervisor = Supervisor::start(command, "QUARRY_FENCE")?;
        run_client(async {
            let mut signals = Signals::catch()?;
            let client = tokio::select! {
                client = connect(found, Options::default()) => client?,
                signal = signals.next() => return Err(ended_by(signal?)),
            };
            let done = self.lock_and_run(context, &client, &path, &mut supervisor, &mut signals);
            let done = done.await;
            drop(supervisor);
            // This releases the lock, and gives up soon if the cluster is unreachable.
            client.close().await?;
            done
        })
    }

    fn command(&self) -> Command {
        let (program, arguments) = match (&self.line, self.words.split_first()) {
            (None, Some((program, arguments))) => (program.clone(), arguments.to_vec()),
            (line, _) => (
                "sh".into(),
                vec!["-c".into(), line.clone().unwrap_or_default()],
            ),
        };
        let mut command = Command::new(program);
        command.args(arguments);
        command
    }

    async fn lock_and_run(
        &self,
        context: &Context,
        client: &Client,
        path: &RemotePath,
        supervisor: &mut Supervisor,
        signals: &mut Signals,
    ) -> Result<()> {
        let options = LockOptions {
            shared: self.shared,
            wait: self.nonblock.then_some(Duration::ZERO).or(self.wait),
            mode: new_mode(0o666),
        };
        let locked = tokio::select! {
            biased;
            signal = signals.next() => return Err(ended_by(signal?)),
            locked = client.lock(path.bytes(), options) => locked,
        };
        let lock = match locked {
            Err(error) if error.code == Code::Locked => {
                // With '-E 0' a held lock is expected, as in a cron job.
                if self.conflict_exit_code != 0 {
                    report_one(context.command, &error.into());
                }
                return Err(Exit(self.conflict_exit_code).into());
            }
            locked => locked?,
        };
        let ended = run_under(&lock, supervisor, signals).await;
        if matches!(ended, Err(_) | Ok((Ending::Vanished, _))) {
            supervisor.kill_command();
        }
        let (ending, lost) = ended?;
        if lost.is_none() {
            // Otherwise, or if this takes long, the lock ends with the session.
            tokio::time::timeout(RELEASE_WITHIN, lock.release())
                .await
                .ok();
        }
        let why = match (ending, lost) {
            (Ending::Exited(code), None) => return Err(Exit(code).into()),
            (Ending::Exited(_) | Ending::Expired, Some(error)) => error.to_string(),
            (Ending::Expired, None) => {
                format!("{}: the lock was not renewed in time", path.shown())
            }
            (Ending::Vanished, _) => {
                "the process that supervises the command was killed".to_owned()
            }
        };
        report_one(context.command, &anyhow!("{why}; the command was stopped"));
        Err(Exit(LOST).into())
    }
}

fn ended_by(signal: Received) -> anyhow::Error {
    Exit(128 + signal.number).into()
}

/// Starts the command, and passes the lease and signals on to its supervisor until it ends. Also returns
/// why the lock was lost, if that happened first.
async fn run_under(
    lock: &PathLock,
    supervisor: &mut Supervisor,
    signals: &mut Signals,
) -> Result<(Ending, Option<quarry_common::Error>)> {
    let mut lease = lock.lease();
    let mut lost = None;
    supervisor.send(Order::RunUntil(lease.borrow().safe_until));
    supervisor.send(Order::Start(lock.fence()));
    loop {
        tokio::select! {
            biased;
            ending = supervisor.ending() => return Ok((ending?, lost)),
            signal = signals.next() => {
                let signal = signal?;
                supervisor.send(Order::Signal(signal));
            }
            Ok(()) = lease.changed() => {
                let lease = lease.borrow_and_update().clone();
                supervisor.send(Order::RunUntil(lease.safe_until));
                lost = lease.lost;
                if lost.is_some() {
                    supervisor.send(Order::Terminate);
                }
            }
        }
    }
}
