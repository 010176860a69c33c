//! Keeps a second metaserver out of a directory, also while no database in it is open.

use crate::kv::io_error;
use quarry_common::{Code, Error, Result};
use rustix::fs::{FlockOperation, fcntl_lock, flock};
use rustix::io::Errno;
use std::fs::File;
use std::path::Path;

/// An exclusive lock on a metaserver's directory. It creates no file.
pub(crate) struct DirectoryLock(File);

impl DirectoryLock {
    /// Locks `dir`.
    ///
    /// # Errors
    /// `Configuration` if a metaserver is using it.
    pub(crate) fn take(dir: &Path) -> Result<DirectoryLock> {
        let file = File::open(dir).map_err(|error| io_error(dir, "cannot be opened", error))?;
        // A file system without such locks still has RocksDB's own.
        let is_held = flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::AGAIN);
        if is_held || is_log_open(dir) {
            let text = format!(
                "'{}' is in use by another metaserver: stop that one, or give this one its own directory",
                dir.display()
            );
            return Err(Error::new(Code::Configuration, text));
        }
        Ok(DirectoryLock(file))
    }
}

/// Whether another process holds RocksDB's lock on the log. The first release takes no lock on the directory.
fn is_log_open(dir: &Path) -> bool {
    let file = File::options().write(true).open(dir.join("log/LOCK"));
    file.is_ok_and(|file| {
        let locked = fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive);
        locked == Err(Errno::AGAIN) || locked == Err(Errno::ACCESS)
    })
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing is not enough while a child process shares the descriptor between its fork and its exec.
        flock(&self.0, FlockOperation::Unlock).ok();
    }
}
