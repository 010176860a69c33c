//! The lock file that allows one process per cluster directory. The holder writes its pid into the
//! file.

use anyhow::{Context as _, Result, bail};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a start waits for processes that hold the lock shared, as [`holder`] does for a moment.
const PROBE_WAIT: Duration = Duration::from_secs(10);

/// The lock. It is released on drop, or when the process exits for any reason.
#[derive(Debug)]
pub struct Lock {
    file: File,
}

/// The holder of the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// The lock is free.
    Nobody,
    /// A process that has not written its pid yet.
    Unknown,
    /// A known process.
    Process {
        /// The holder's pid.
        pid: u32,
        /// Whether its cluster is ready.
        ready: bool,
    },
}

fn open(path: &Path) -> Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    let opened = options.open(path);
    opened.with_context(|| format!("cannot open {}", path.display()))
}

impl Lock {
    /// Takes the lock and writes this process's pid. Returns `None` if another process holds it.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn take(path: &Path) -> Result<Option<Lock>> {
        let file = open(path)?;
        // Otherwise the last holder would seem to be ready until this one has written its pid.
        if file.try_lock_shared().is_ok() {
            file.set_len(0)?;
            file.unlock()?;
        }
        let until = Instant::now() + PROBE_WAIT;
        while let Err(error) = file.try_lock() {
            if let TryLockError::Error(error) = error {
                return Err(error).with_context(|| format!("cannot lock {}", path.display()));
            }
            if holder(path)? != Holder::Nobody || Instant::now() > until {
                return Ok(None);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        let mut lock = Lock { file };
        lock.write(&format!("{}\n", std::process::id()))?;
        Ok(Some(lock))
    }

    /// Records that the cluster is ready.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set_ready(&mut self) -> Result<()> {
        self.write(&format!("{} ready\n", std::process::id()))
    }

    fn write(&mut self, text: &str) -> Result<()> {
        self.file.rewind()?;
        self.file.write_all(text.as_bytes())?;
        Ok(self.file.set_len(text.len() as u64)?)
    }
}

/// Returns the holder of the lock at `path`.
///
/// # Errors
/// The file cannot be read.
pub fn holder(path: &Path) -> Result<Holder> {
    if !path.exists() {
        return Ok(Holder::Nobody);
    }
    let mut file = open(path)?;
    match file.try_lock_shared() {
        Ok(()) => return Ok(Holder::Nobody),
        Err(TryLockError::WouldBlock) => {}
        Err(TryLockError::Error(error)) => {
            return Err(error).with_context(|| format!("cannot lock {}", path.display()));
        }
    }
    let mut text = String::new();
    file.read_to_string(&mut text)?;
    let mut words = text.split_whitespace();
    Ok(match words.next().and_then(|pid| pid.parse().ok()) {
        Some(pid) => Holder::Process {
            pid,
            ready: words.next() == Some("ready"),
        },
        None => Holder::Unknown,
    })
}

/// Sends SIGTERM to the holder of the lock and waits for it to exit.
///
/// # Errors
/// `pid` does not hold the lock, cannot be signalled, or does not exit in time.
pub fn stop_holder(path: &Path, pid: u32, within: Duration) -> Result<()> {
    let number = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let Some(number) = number else {
        bail!("{}: invalid pid '{pid}'", path.display());
    };
    // The pidfd protects against pid reuse from here on.
    let process = pidfd_open(number, PidfdFlags::empty());
    let process = process.with_context(|| {
        format!(
            "cannot open process {pid}, which is recorded in {}",
            path.display()
        )
    })?;
    if !has_open(pid, path)? {
        bail!(
            "{} records process {pid}, which does not hold it: find the real holder with 'fuser \
             {}' and stop that process",
            path.display(),
            path.display()
        );
    }
    pidfd_send_signal(&process, Signal::TERM)
        .with_context(|| format!("cannot send SIGTERM to process {pid}"))?;
    // Wait for the exit itself: the lock is released shortly before the threads and ports are.
    let mut ended = [PollFd::new(&process, PollFlags::IN)];
    let limit = Timespec::try_from(within)?;
    if retry_on_intr(|| poll(&mut ended, Some(&limit)))? == 0 {
        bail!(
            "process {pid} did not stop within {} s: check its log, or run 'kill -9 {pid}' (stored data is safe)",
            within.as_secs()
        );
    }
    Ok(())
}

/// Whether a process has a file open.
fn has_open(pid: u32, path: &Path) -> Result<bool> {
    let wanted = path.metadata()?;
    let folder = PathBuf::from(format!("/proc/{pid}/fd"));
    let entries = std::fs::read_dir(&folder).with_context(|| {
        format!(
            "process {pid} belongs to another user: cannot read {}",
            folder.display()
        )
    })?;
    let same = |entry: std::io::Result<std::fs::DirEntry>| {
        let found = entry.and_then(|entry| std::fs::metadata(entry.path()));
        found.is_ok_and(|found| (found.dev(), found.ino()) == (wanted.dev(), wanted.ino()))
    };
    Ok(entries.into_iter().any(same))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_process_holds_the_lock_and_others_see_which() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lock");
        assert_eq!(holder(&path).unwrap(), Holder::Nobody);
        let mut lock = Lock::take(&path).unwrap().unwrap();
        assert!(Lock::take(&path).unwrap().is_none());
        let pid = std::process::id();
        assert_eq!(
            holder(&path).unwrap(),
            Holder::Process { pid, ready: false }
        );
        lock.set_ready().unwrap();
        assert_eq!(holder(&path).unwrap(), Holder::Process { pid, ready: true });
        drop(lock);
        // The pid is still in the file, but only the lock counts.
        assert_eq!(holder(&path).unwrap(), Holder::Nobody);
    }

    #[test]
    fn a_process_that_probes_the_lock_does_not_prevent_a_start() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lock");
        let probe = open(&path).unwrap();
        probe.lock_shared().unwrap();
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(200));
            drop(probe);
        });
        assert!(Lock::take(&path).unwrap().is_some());
    }

    #[test]
    fn the_last_pid_is_erased_before_the_lock_is_taken() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lock");
        std::fs::write(&path, "1 ready\n").unwrap();
        let probe = open(&path).unwrap();
        probe.lock_shared().unwrap();
        let taking = std::thread::spawn(move || Lock::take(&path).unwrap());
        while probe.metadata().unwrap().len() > 0 {
            assert!(!taking.is_finished());
            std::thread::sleep(Duration::from_millis(1));
        }
        drop(probe);
        assert!(taking.join().unwrap().is_some());
    }

    #[test]
    fn a_process_that_does_not_hold_the_lock_is_not_ended() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lock");
        let _lock = Lock::take(&path).unwrap().unwrap();
        let mut innocent = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let refused = stop_holder(&path, innocent.id(), Duration::from_secs(1));
        assert!(innocent.try_wait().unwrap().is_none(), "it was ended");
        innocent.kill().unwrap();
        innocent.wait().unwrap();
        assert!(
            refused
                .unwrap_err()
                .to_string()
                .contains("does not hold it")
        );
    }

    #[test]
    fn stop_holder_waits_for_the_exit() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lock");
        // The script releases the lock long before it exits.
        let script = r#"exec 9>>"$0"; flock 9; trap 'exec 9>&-; sleep 0.5; exit' TERM; echo; while :; do sleep 0.05; done"#;
        let mut command = std::process::Command::new("bash");
        command.arg("-c").arg(script).arg(&path);
        let mut process = command
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = [0];
        let mut output = process.stdout.take().unwrap();
        output.read_exact(&mut line).unwrap();
        stop_holder(&path, process.id(), Duration::from_secs(20)).unwrap();
        let ended = process.try_wait().unwrap();
        process.kill().ok();
        assert!(ended.is_some(), "it still runs");
    }
}
