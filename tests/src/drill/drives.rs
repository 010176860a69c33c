//! The drives of a drill's dataservers: small file systems that are over half full from the start.

use super::is_long;
use crate::power::LoopDisk;
use anyhow::{Context, Result};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use std::fs;
use std::path::{Path, PathBuf};

/// The share of a new drive that is used. A preallocated file takes it, which costs no IO.
const USED_PERCENT: u64 = 55;

/// The disks that each dataserver starts with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Disks {
    /// Two, each on a drive of its own.
    #[default]
    TwoHalfFull,
    /// One directory on the large system disk, for drills that copy or move a server's only disk.
    OneDirectory,
}

impl Disks {
    /// The number of disks.
    pub fn count(self) -> usize {
        match self {
            Disks::TwoHalfFull => 2,
            Disks::OneDirectory => 1,
        }
    }
}

/// All drives of a drill. They are unmounted when dropped.
#[derive(Debug)]
pub(super) struct Drives {
    dir: PathBuf,
    all: Vec<LoopDisk>,
}

impl Drives {
    /// Drives will be created in `dir`.
    pub(super) fn new(dir: &Path) -> Drives {
        Drives {
            dir: dir.to_owned(),
            all: Vec::new(),
        }
    }

    /// Makes `disk` a link to an empty directory on a new drive, in place of whatever it was.
    pub(super) fn install(&mut self, disk: &Path) -> Result<()> {
        let len = if is_long() { 6 << 30 } else { 2 << 30 };
        let drive = LoopDisk::new(&self.dir, &format!("drive-{}", self.all.len()), len)?;
        let space = statvfs(drive.path())?;
        let blocks = space.f_bavail - space.f_blocks * (100 - USED_PERCENT) / 100;
        let ballast = fs::File::create(drive.path().join("ballast"))?;
        fallocate(
            &ballast,
            FallocateFlags::empty(),
            0,
            blocks * space.f_frsize,
        )?;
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

    /// Cuts the power of all drives and of `system`.
    pub(super) fn cut_power(&self, system: &LoopDisk) -> Result<()> {
        self.all
            .iter()
            .chain([system])
            .try_for_each(LoopDisk::cut_power)
    }
}
