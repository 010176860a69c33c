//! Child processes, and the CPU time and memory that they use.

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

/// The unit of CPU time in `/proc`, which is part of Linux's ABI.
const TICK: Duration = Duration::from_millis(10);

/// A running server. It is killed when dropped.
pub struct Process(Child);

impl Process {
    /// Starts a command, and appends its output to `log`.
    pub fn spawn(command: &mut Command, log: &Path) -> Result<Process> {
        let log = File::options().create(true).append(true).open(log)?;
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = command.spawn();
        Ok(Process(
            child.with_context(|| format!("cannot start {command:?}"))?,
        ))
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    pub fn usage(&self) -> Result<Usage> {
        Usage::of(self.pid())
    }

    /// The exit status, if the process has ended.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.0.try_wait()?)
    }

    /// Sends SIGTERM, and blocks until the process has ended.
    pub fn stop(mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.0), Signal::TERM)?;
        self.0.wait()?;
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended already.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// The resources that a process has used since it started.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// User and system time of all threads.
    pub cpu: Duration,
    /// Resident bytes.
    pub memory: u64,
    /// The highest `memory` so far.
    pub peak_memory: u64,
}

impl Usage {
    pub fn of(pid: u32) -> Result<Usage> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let (_name, fields) = stat.rsplit_once(')').context("invalid process status")?;
        let ticks = fields
            .split_whitespace()
            .skip(11)
            .take(2)
            .map(str::parse::<u32>);
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let bytes = |key: &str| -> Result<u64> {
            let value = status.lines().find_map(|line| line.strip_prefix(key));
            let value = value.with_context(|| format!("process {pid} has ended"))?;
            Ok(value.trim_end_matches("kB").trim().parse::<u64>()? << 10)
        };
        Ok(Usage {
            cpu: TICK * ticks.sum::<Result<u32, _>>()?,
            memory: bytes("VmRSS:")?,
            peak_memory: bytes("VmHWM:")?,
        })
    }
}
