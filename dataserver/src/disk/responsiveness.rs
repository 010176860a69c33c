//! Measures how fast a disk responds, and keeps callers from waiting for one that is hung.

use super::Disk;
use super::directory::watchdog::Watchdog;
use super::writes::bulk::SmallWork;
use quarry_common::{Code, Error, Result};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

impl Disk {
    /// The record of the disk's unfinished IO.
    pub(crate) fn watchdog(&self) -> &Watchdog {
        &self.0.shared.health.watchdog
    }

    /// The marks of small work on the disk's file system.
    pub(crate) fn small_work(&self) -> &SmallWork {
        &self.0.shared.bulk.small_work
    }

    /// Returns `Overloaded` while the disk is hung. Unlike a failure, a hang may be temporary.
    pub(crate) fn check_responsive(&self) -> Result<()> {
        match self.watchdog().hung_for() {
            Some(_) => Err(self.not_responding()),
            None => Ok(()),
        }
    }

    /// Drops `work` if the disk hangs, so that its caller releases what the other disks need.
    pub(crate) async fn unless_hung<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.check_responsive()?;
        tokio::select! {
            biased;
            done = work => done,
            () = self.watchdog().hung() => Err(self.not_responding()),
        }
    }

    fn not_responding(&self) -> Error {
        let text = format!("disk {} is not responding", self.identity().disk);
        Error::new(Code::Overloaded, text)
    }

    /// Writes a byte to the lock file, syncs it, and returns how long that took. An IO error fails the disk. Blocks.
    pub(crate) fn time_sync(&self) -> Result<Duration> {
        let shared = &self.0.shared;
        shared.health.check()?;
        let _io = self.watchdog().begin();
        let began = Instant::now();
        let written = shared.lock_file.write_all_at(b"\n", 0);
        // No data depends on this sync, so a lack of space does not fail the disk.
        written
            .and_then(|()| shared.lock_file.sync_data())
            .map_err(|error| shared.health.write_error("write to", self.path(), error))?;
        Ok(began.elapsed())
    }
}
