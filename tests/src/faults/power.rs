//! Simulates a power cut with a file system on a loop device that loses unsynced writes.
//!
//! SIGKILL proves nothing about syncs, because the page cache survives it. Shutting the file system down drops
//! everything that has not reached the device, including names.

use crate::run::tool;
use anyhow::{Context, Result, ensure};
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};
use std::fs;
use std::path::{Path, PathBuf};

/// `EXT4_IOC_SHUTDOWN`, and its flag that skips the journal flush. xfs_io does the same, but first queries every mount
/// of the machine, and hangs on one whose cluster is down.
const SHUTDOWN: Opcode = opcode::read::<u32>(b'X', 125);
const WITHOUT_LOG: u32 = 2;

/// An ext4 on a loop device, unmounted when dropped.
#[derive(Debug)]
pub struct LoopDisk {
    image: PathBuf,
    mount: PathBuf,
}

impl LoopDisk {
    /// Creates and mounts a file system of `len` bytes below `at`. The image is sparse.
    pub fn new(at: &Path, name: &str, len: u64) -> Result<LoopDisk> {
        let disk = LoopDisk {
            image: at.join(format!("{name}.img")),
            mount: at.join(name),
        };
        fs::File::create(&disk.image)?.set_len(len)?;
        fs::create_dir(&disk.mount)?;
        tool(
            "mkfs.ext4",
            [
                text("-q"),
                text("-F"),
                text("-m"),
                text("0"),
                disk.image.as_os_str().into(),
            ],
        )?;
        disk.mount()?;
        Ok(disk)
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Removes the free blocks from the image, which otherwise keeps every block that was ever written.
    pub fn trim(&self) -> Result<()> {
        tool("fstrim", [&self.mount]).map(drop)
    }

    fn mount(&self) -> Result<()> {
        let args = [
            text("-o"),
            text("loop"),
            self.image.as_os_str().into(),
            self.mount.as_os_str().into(),
        ];
        tool("mount", args).map(drop)
    }

    /// Stops all further writes to the device.
    fn shut_down(&self) -> Result<()> {
        let dir = fs::File::open(&self.mount)?;
        // SAFETY: this ioctl takes a `u32`.
        let shutdown = unsafe { Setter::<SHUTDOWN, u32>::new(WITHOUT_LOG) };
        // SAFETY: the ioctl only reads its argument.
        unsafe { ioctl(&dir, shutdown) }.context("shut a file system down")
    }

    /// Unmounts the file system and discards its contents, which saves writing them back.
    fn end(&self) -> Result<()> {
        self.shut_down()?;
        fs::File::create(&self.image)?;
        tool("umount", [&self.mount]).map(drop)
    }

    /// Drops everything that was not synced. All processes that used it must be dead.
    ///
    /// Fails if the cut did not take effect: the bytes of a file that was written just before, and never
    /// synced, must be gone. (Its name may stay: the journal may be written at any time.)
    pub fn cut_power(&self) -> Result<()> {
        let witness = self
            .mount
            .join(format!("not synced {:08x}", rand::random::<u32>()));
        let bytes = b"this must be lost";
        fs::write(&witness, bytes)?;
        self.shut_down()?;
        tool("umount", [&self.mount])?;
        self.mount()?;
        let is_lost = fs::read(&witness).map_or(true, |found| found != bytes);
        ensure!(is_lost, "the power cut lost nothing: it was none");
        Ok(())
    }
}

fn text(word: &str) -> std::ffi::OsString {
    word.into()
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        if let Err(error) = self.end().context("unmount a loop disk") {
            eprintln!("{error:#}");
        }
    }
}
