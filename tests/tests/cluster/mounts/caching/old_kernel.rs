//! On a kernel that cannot expire dentries (Linux 5.10, 5.15), mounts below a mount and working directories survive the
//! loss of the invalidation stream.

use crate::mounts::mounted;
use anyhow::{Result, ensure};
use quarry_tests::cluster::Sandbox;
use quarry_tests::mounts::Mount;
use quarry_tests::run::tool;
use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

/// Bind mounts on a directory and on a file below a mount, and a process whose working directory is beside them.
pub struct InUse {
    dir: PathBuf,
    process: Child,
}

impl InUse {
    /// Creates the directory `dir` in a mount, and `local` outside it.
    pub fn new(dir: PathBuf, local: &Path) -> Result<InUse> {
        fs::create_dir_all(dir.join("below"))?;
        fs::write(dir.join("file"), "covered")?;
        fs::create_dir(local)?;
        fs::write(local.join("file"), "local")?;
        for (source, name) in [(local.to_owned(), "below"), (local.join("file"), "file")] {
            let target = dir.join(name);
            tool(
                "mount",
                [OsStr::new("--bind"), source.as_os_str(), target.as_os_str()],
            )?;
        }
        let mut command = Command::new("cat");
        let process = command.current_dir(&dir).stdin(Stdio::piped()).spawn()?;
        Ok(InUse { dir, process })
    }

    pub fn check(&self, after: &str) -> Result<()> {
        // This ends in " (deleted)" where getcwd(2) would fail.
        let cwd = fs::read_link(format!("/proc/{}/cwd", self.process.id()))?;
        let files = ["below/file", "file"].map(|name| fs::read_to_string(self.dir.join(name)).ok());
        let is_mounted = files.iter().all(|text| text.as_deref() == Some("local"));
        ensure!(
            cwd == self.dir && is_mounted,
            "after {after}: {cwd:?}, {files:?}"
        );
        Ok(())
    }

    pub fn end(mut self) -> Result<()> {
        drop(self.process.stdin.take());
        self.process.wait()?;
        tool("umount", ["below", "file"].map(|name| self.dir.join(name))).map(drop)
    }
}

#[test]
fn submounts_and_working_directories_survive_a_new_leader() -> Result<()> {
    let mut it = Sandbox::start(1)?;
    let scratch = it.scratch.path().to_owned();
    let mut command = it.dev.quarry(["mount"]);
    command.env("QUARRY_TEST_NO_EXPIRE_ONLY", "1");
    let old = Mount::new(command, &scratch.join("old"))?;
    let other = mounted(&it.dev, &scratch.join("other"), &[])?;
    let in_use = InUse::new(old.at("a/b"), &scratch.join("local"))?;
    in_use.check("mounting")?;

    it.dev.stop()?;
    it.dev.start_again()?;
    // A new leader acknowledges a mutation only after the old leases have ended.
    fs::write(other.at("a/new"), "new")?;
    // The mount repeats its invalidation after half a second.
    sleep(Duration::from_secs(1));
    in_use.check("a new leader")?;

    // Changes by others are still visible at once.
    for round in 0..10 {
        ensure!(fs::read(old.at("a/new"))? == b"new" && !old.at("a/moved").exists());
        fs::rename(other.at("a/new"), other.at("a/moved"))?;
        ensure!(!old.at("a/new").exists() && old.at("a/moved").exists());
        fs::rename(other.at("a/moved"), other.at("a/new"))?;
        fs::set_permissions(other.at("a/b"), Permissions::from_mode(0o700 + round))?;
        ensure!(old.at("a/b").metadata()?.mode() & 0o777 == 0o700 + round);
    }
    in_use.check("changes to the directories")?;
    in_use.end()?;
    old.end()?;
    other.end()?;
    it.end()
}
