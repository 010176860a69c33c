//! A `quarry dev` cluster, in one process or several, that a test can kill and restart.

use crate::logs;
use crate::power::LoopDisk;
use crate::run::quarry;
use anyhow::{Context, Result, bail, ensure};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

/// The startup timeout of a cluster or server.
const READY_WITHIN: Duration = Duration::from_secs(150);

/// A running `quarry dev`; killed when dropped.
#[derive(Debug)]
pub struct Dev {
    dir: PathBuf,
    dataservers: u32,
    more: Vec<&'static str>,
    process: Option<Child>,
}

impl Dev {
    /// Starts a cluster with its state in `dir` and waits until it is ready.
    pub fn start(dir: &Path, dataservers: u32) -> Result<Dev> {
        Dev::start_with(dir, dataservers, &[])
    }

    /// Starts a cluster with further arguments of `quarry dev`.
    pub fn start_with(dir: &Path, dataservers: u32, more: &[&'static str]) -> Result<Dev> {
        let mut dev = Dev {
            dir: dir.to_owned(),
            dataservers,
            more: more.to_vec(),
            process: None,
        };
        dev.start_again()?;
        Ok(dev)
    }

    /// Starts the cluster on its state and waits until it is ready.
    pub fn start_again(&mut self) -> Result<()> {
        ensure!(self.process.is_none(), "the cluster is running");
        let mut command = Command::new(quarry());
        command.arg("dev").arg("--dir").arg(&self.dir);
        command
            .arg("--dataservers")
            .arg(self.dataservers.to_string())
            .args(&self.more)
            .env("QUARRY_LOG", "error");
        if let Some(log) = logs::new_path("dev") {
            logs::redirect(&mut command, &log)?;
        }
        self.process = Some(start_and_wait(&mut self.environment(command))?);
        Ok(())
    }

    /// Starts the cluster again, with these further arguments from now on.
    pub fn start_again_with(&mut self, more: &[&'static str]) -> Result<()> {
        self.more = more.to_vec();
        self.start_again()
    }

    /// Stops the cluster with `quarry dev stop`, and waits until it has exited.
    pub fn stop(&mut self) -> Result<()> {
        let mut process = self.process.take().context("the cluster is not running")?;
        let stopped = self.dev(&["stop"]);
        let status = match stopped {
            Ok(_) => process.wait()?,
            Err(error) => {
                process.kill()?;
                process.wait()?;
                return Err(error);
            }
        };
        ensure!(status.success(), "the cluster stopped with {status}");
        Ok(())
    }

    /// Kills the cluster with SIGKILL.
    pub fn kill(&mut self) -> Result<()> {
        let mut process = self.process.take().context("the cluster is not running")?;
        process.kill()?;
        process.wait()?;
        Ok(())
    }

    /// The process id of `quarry dev`.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    /// The state directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The admin's client file.
    pub fn client_file(&self) -> PathBuf {
        self.dir.join("client.toml")
    }

    /// A `quarry` command against this cluster.
    pub fn quarry<A: AsRef<std::ffi::OsStr>>(&self, args: impl IntoIterator<Item = A>) -> Command {
        let mut command = Command::new(quarry());
        command.args(args);
        self.environment(command)
    }

    /// Runs a `quarry dev` command for this cluster, and returns its standard output.
    pub fn dev(&self, args: &[&str]) -> Result<String> {
        let mut command = self.quarry(["dev"]);
        command.args(args).arg("--dir").arg(&self.dir);
        crate::run::stdout(&mut command)
    }

    /// The user's own configuration is neither read nor written.
    fn environment(&self, mut command: Command) -> Command {
        command
            .env("QUARRY_CLUSTER", self.client_file())
            .env("XDG_CONFIG_HOME", self.dir.join("xdg"));
        command
    }

    /// Runs a `quarry` command to its end; fails with its output unless it succeeds.
    pub fn ok<A: AsRef<std::ffi::OsStr>>(
        &self,
        args: impl IntoIterator<Item = A>,
    ) -> Result<Output> {
        crate::run::ok(&mut self.quarry(args))
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub fn stdout(&self, args: &[&str]) -> Result<String> {
        crate::run::stdout(&mut self.quarry(args))
    }

    /// Runs a command that must succeed, and parses its output. The arguments must include `--json`.
    pub fn parsed(&self, args: &[&str]) -> Result<serde_json::Value> {
        crate::run::json(&mut self.quarry(args))
    }

    /// Runs a `quarry` command that must fail with exit code 1 or 2, and returns its standard error.
    pub fn refused<A: AsRef<std::ffi::OsStr>>(
        &self,
        args: impl IntoIterator<Item = A>,
    ) -> Result<String> {
        let mut command = self.quarry(args);
        let output = command.output()?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(
            matches!(output.status.code(), Some(1 | 2)),
            "{command:?}: {}: {said}",
            output.status
        );
        ensure!(!said.contains("panicked"), "{command:?}: {said}");
        Ok(said)
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            // It may have exited already.
            process.kill().ok();
            process.wait().ok();
        }
        // The test may have removed the directory, or cut its power.
        logs::copy_from(&self.dir).ok();
    }
}

/// A [`Dev`] cluster on a file system of its own, and a local directory for the test.
#[derive(Debug)]
pub struct Sandbox {
    /// The cluster.
    pub dev: Dev,
    _disk: LoopDisk,
    /// The local directory. It holds the disk's image, so it is dropped last.
    pub scratch: tempfile::TempDir,
}

impl Sandbox {
    /// Starts a cluster with this many dataservers.
    pub fn start(dataservers: u32) -> Result<Sandbox> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
        Ok(Sandbox {
            dev: Dev::start(&disk.path().join("cluster"), dataservers)?,
            _disk: disk,
            scratch,
        })
    }

    /// A path in the local directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    /// A `quarry` command line, split at spaces, that runs in the local directory.
    pub fn command(&self, line: &str) -> Command {
        let mut command = self.dev.quarry(line.split(' '));
        command.current_dir(self.scratch.path());
        command
    }

    /// Runs such a command, which must succeed, and returns its standard output.
    pub fn run(&self, line: &str) -> Result<String> {
        crate::run::stdout(&mut self.command(line))
    }

    /// Stops the cluster, which must exit cleanly.
    pub fn end(mut self) -> Result<()> {
        self.dev.stop()
    }
}

/// Starts a server and waits until it prints "ready" on its standard output. Later output is discarded. The log goes to
/// the standard error of `command`.
pub fn start_and_wait(command: &mut Command) -> Result<Child> {
    let mut child = command
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("start {command:?}"))?;
    let output = child.stdout.take().context("a pipe was asked for")?;
    let (send, ready) = mpsc::channel();
    std::thread::spawn(move || {
        let mut is_ready = false;
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            if !is_ready && line.contains("ready") {
                is_ready = true;
                // The caller may have timed out.
                send.send(()).ok();
            }
        }
    });
    if ready.recv_timeout(READY_WITHIN).is_ok() {
        return Ok(child);
    }
    child.kill()?;
    let status = child.wait()?;
    bail!("{command:?} was not ready within {READY_WITHIN:?} ({status})");
}
