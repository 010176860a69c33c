//! Whole MapReduce and Spark jobs, and applications that keep their state in HDFS. Each takes up to minutes.

mod examples;
mod flink;
mod hbase;
mod iceberg;
mod locality;
mod spark;
mod terasort;

use anyhow::{Result, ensure};
use quarry_tests::run::wait_until;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// How long a step of a job may take on a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the rest of each complete line that starts with `label`.
fn labelled(output: &str, label: &str) -> Vec<String> {
    let lines = output.split_inclusive('\n');
    lines
        .filter_map(|line| line.strip_prefix(label)?.strip_suffix('\n'))
        .map(str::to_owned)
        .collect()
}

/// A program that runs in the background with its output in a file; stopped when dropped.
struct Background {
    process: Child,
    log: PathBuf,
}

impl Background {
    fn start(command: &mut Command, log: &Path) -> Result<Background> {
        let file = File::create(log)?;
        command.stdout(file.try_clone()?).stderr(file);
        Ok(Background {
            process: command.stdin(Stdio::piped()).spawn()?,
            log: log.to_owned(),
        })
    }

    fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the rest of each line of the output that starts with `label`.
    fn reported(&self, label: &str) -> Vec<String> {
        labelled(&self.output(), label)
    }

    /// Waits for a condition, which must come true while the program runs.
    fn wait_for(
        &mut self,
        what: &str,
        mut is_met: impl FnMut(&Background) -> Result<bool>,
    ) -> Result<()> {
        let start = Instant::now();
        while !is_met(self)? {
            let ended = self.process.try_wait()?;
            ensure!(
                ended.is_none() && start.elapsed() < STEP_TIMEOUT,
                "waited in vain until {what} (exit status: {ended:?}):\n{}",
                self.output()
            );
            std::thread::sleep(Duration::from_millis(250));
        }
        Ok(())
    }

    /// Ends the program with SIGKILL. It must still be running.
    fn kill(&mut self) -> Result<()> {
        self.process.kill()?;
        let status = self.process.wait()?;
        let was_killed = status.signal() == Some(Signal::KILL.as_raw());
        ensure!(was_killed, "{status}:\n{}", self.output());
        Ok(())
    }

    /// Closes the program's standard input and waits for its end, which must be a success.
    fn finish(&mut self) -> Result<()> {
        let status = self.process.wait()?;
        ensure!(status.success(), "{status}:\n{}", self.output());
        Ok(())
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // YARN and Spark's workers end their own children on SIGTERM.
        if matches!(self.process.try_wait(), Ok(None)) {
            kill_process(Pid::from_child(&self.process), Signal::TERM).ok();
            wait_until("it has ended", || Ok(self.process.try_wait()?.is_some())).ok();
        }
        self.process.kill().ok();
        self.process.wait().ok();
    }
}
