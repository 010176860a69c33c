//! Mounts that run in their own processes, so that a test can kill them.

use crate::cluster::start_and_wait;
use crate::run::{quarry, tool};
use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use std::ffi::OsStr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

/// A mount, unmounted when dropped.
#[derive(Debug)]
pub struct Mount {
    place: PathBuf,
    process: Option<Child>,
}

impl Mount {
    /// Mounts at `place`, which is created if missing. `command` is `quarry mount` without the mount point.
    pub fn new(mut command: Command, place: &Path) -> Result<Mount> {
        if !place.exists() {
            std::fs::create_dir(place)?;
        }
        command.args(["--foreground", "--"]).arg(place);
        Ok(Mount {
            place: place.to_owned(),
            process: Some(start_and_wait(&mut command)?),
        })
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.place
    }

    /// A path in it.
    pub fn at(&self, name: impl AsRef<OsStr>) -> PathBuf {
        self.place.join(name.as_ref())
    }

    /// The process that serves the mount: the command's child, or before 0.4.0 the command itself.
    pub fn pid(&self) -> Option<u32> {
        let parent = self.process.as_ref()?.id();
        let is_child = |pid: &u32| {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
            status.is_ok_and(|status| status.contains(&format!("\nPPid:\t{parent}\n")))
        };
        let entries = std::fs::read_dir("/proc").ok()?.flatten();
        let mut pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        Some(pids.find(is_child).unwrap_or(parent))
    }

    /// Kills the process and detaches the dead mount.
    pub fn kill(mut self) -> Result<()> {
        let mut process = self.process.take().context("the mount was ended")?;
        process.kill()?;
        process.wait()?;
        // Files may be open on it.
        tool("umount", [OsStr::new("-l"), self.place.as_os_str()]).map(drop)
    }

    /// Unmounts with `umount(8)` and waits until the process has exited.
    pub fn end(mut self) -> Result<()> {
        let mut process = self.process.take().context("the mount was ended")?;
        tool("umount", [&self.place])?;
        let status = process.wait()?;
        ensure!(status.success(), "the mount ended with {status}");
        Ok(())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let worker = self.pid();
        if let Some(mut process) = self.process.take() {
            // The test has failed, and may have left files open or the process stopped, which would block other
            // processes.
            if let Some(pid) = worker.and_then(|pid| Pid::from_raw(pid as i32)) {
                kill_process(pid, Signal::CONT).ok();
            }
            tool("umount", [OsStr::new("-l"), self.place.as_os_str()]).ok();
            process.kill().ok();
            process.wait().ok();
        }
    }
}

/// A command prefix under which mount(8) and umount(8) find Quarry's helpers, as links in the new directory `links`. It
/// uses a private mount namespace, so the machine's /sbin is unchanged.
///
/// # Errors
/// The links cannot be created.
pub fn with_helpers(links: &Path) -> Result<Command> {
    std::fs::create_dir(links)?;
    for kind in ["quarry", "fuse.quarry"] {
        symlink(quarry(), links.join(format!("mount.{kind}")))?;
        symlink(quarry(), links.join(format!("umount.{kind}")))?;
    }
    let mut command = Command::new("unshare");
    let bind = r#"mount --bind "$0" /sbin && exec "$@""#;
    command.args(["--mount", "sh", "-c", bind]).arg(links);
    Ok(command)
}

/// Fails on an older kernel. `scripts/gate/skips.sh` lists the tests that call this, and skips them there.
pub fn require_linux(major: u32, minor: u32) -> Result<()> {
    let system = rustix::system::uname();
    let release = system.release().to_string_lossy();
    let numbers = release
        .split(['.', '-'])
        .map_while(|number| number.parse::<u32>().ok());
    anyhow::ensure!(
        numbers.ge([major, minor]),
        "this test needs Linux {major}.{minor}"
    );
    Ok(())
}
