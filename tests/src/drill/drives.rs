//! The drives of a drill's dataservers: small file systems that are partly full from the start.

use super::is_long;
use crate::power::LoopDisk;
use anyhow::{Context, Result};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;
use std::fs;
use std::path::{Path, PathBuf};

/// The share of a new drive that is used by default.
const USED_PERCENT: u64 = 55;

/// The disks that each dataserver starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disks {
    /// Each on a drive of its own.
    Drives {
        /// The number of disks.
        count: usize,
        /// The share of each drive that other data uses.
        used_percent: u64,
    },
    /// One directory on the large system disk, for drills that copy or move a server's only disk.
    OneDirectory,
}

impl Default for Disks {
    fn default() -> Disks {
        Disks::Drives {
            count: 2,
            used_percent: USED_PERCENT,
        }
    }
}

impl Disks {
    /// The number of disks.
    pub fn count(self) -> usize {
        match self {
            Disks::Drives { count, .. } => count,
            Disks::OneDirectory => 1,
        }
    }
}

/// Creates the file `path` so large that `percent` of its file system are used. It is preallocated, which costs no IO.
pub fn fill(path: &Path, percent: u64) -> Result<fs::File> {
    let file = fs::File::create(path)?;
    let space = statvfs(path)?;
    let blocks = space
        .f_bavail
        .saturating_sub(space.f_blocks * (100 - percent) / 100);
    match fallocate(
        &file,
        FallocateFlags::empty(),
        0,
        blocks.max(1) * space.f_frsize,
    ) {
        // Another process may have taken some of the space.
        Ok(()) | Err(Errno::NOSPC) => Ok(file),
        Err(error) => Err(error.into()),
    }
}

/// All drives of a drill. They are unmounted when dropped.
#[derive(Debug)]
pub(super) struct Drives {
    dir: PathBuf,
    used_percent: u64,
    all: Vec<LoopDisk>,
}

impl Drives {
    /// Drives will be created in `dir`.
    pub(super) fn new(dir: &Path, disks: Disks) -> Drives {
        Drives {
            dir: dir.to_owned(),
            used_percent: match disks {
                Disks::Drives { used_percent, .. } => used_percent,
                Disks::OneDirectory => USED_PERCENT,
            },
            all: Vec::new(),
        }
    }

    /// Makes `disk` a link to an empty directory on a new drive, in place of whatever it was.
    pub(super) fn install(&mut self, disk: &Path) -> Result<()> {
        let len = if is_long() { 6 << 30 } else { 2 << 30 };
        let drive = LoopDisk::new(&self.dir, &format!("drive-{}", self.all.len()), len)?;
        let ballast = fill(&drive.path().join("ballast"), self.used_percent)?;
        let target = drive.path().join("disk");
        fs::create_dir(&target)?;
        if disk.exists() {
            fs::remove_dir_all(disk)?;
        }
        std::os::unix::fs::symlink(target, disk)?;
        // Both must survive a power cut.
        rustix::fs::syncfs(&ballast)?;
        fs::File::open(disk.parent().context("a disk has a parent")?)?.sync_all()?;
        self.all.push(drive);
        Ok(())
    }

    /// Trims all drives and `system`.
    pub(super) fn trim(&self, system: &LoopDisk) -> Result<()> {
        self.all.iter().chain([system]).try_for_each(LoopDisk::trim)
    }

    /// Cuts the power of all drives and of `system`.
    pub(super) fn cut_power(&self, system: &LoopDisk) -> Result<()> {
        self.all
            .iter()
            .chain([system])
            .try_for_each(LoopDisk::cut_power)
    }
}
