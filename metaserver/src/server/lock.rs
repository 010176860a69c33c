//! Keeps a second metaserver out of a directory, also while no database in it is open.

use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::io_error;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use std::fs::File;
use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

/// A released lock lingers while a child process shares the descriptor between its fork and its exec.
const ATTEMPTS: u32 = 20;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(25);

/// An exclusive lock on a metaserver's directory. It creates no file.
///
/// The lock is an abstract socket named after the directory's inode, because certificate renewal uses `flock` on the same
/// directory. RocksDB's own lock keeps out a process in another network namespace.
pub(crate) struct DirectoryLock {
    /// Keeps the inode number from being reused.
    _directory: File,
    _socket: Option<UnixDatagram>,
}

impl DirectoryLock {
    /// Locks `dir`.
    ///
    /// # Errors
    /// `Configuration` if a metaserver is using it.
    pub(crate) fn take(dir: &Path) -> Result<DirectoryLock> {
        let failed = |error| io_error(dir, "cannot be opened", error);
        let directory = File::open(dir).map_err(failed)?;
        let found = directory.metadata().map_err(failed)?;
        let name = format!("quarry-metaserver-{}-{}", found.dev(), found.ino());
        let address = SocketAddr::from_abstract_name(name).map_err(failed)?;
        for _ in 0..ATTEMPTS {
            match UnixDatagram::bind_addr(&address) {
                Err(error) if error.kind() == ErrorKind::AddrInUse => {
                    std::thread::sleep(ATTEMPT_PAUSE);
                }
                _ if is_log_open(dir) => break,
                // A sandbox without such sockets still has RocksDB's lock.
                bound => {
                    return Ok(DirectoryLock {
                        _directory: directory,
                        _socket: bound.ok(),
                    });
                }
            }
        }
        let text = format!(
            "'{}' is in use by another metaserver: stop that one, or give this one its own directory",
            dir.display()
        );
        Err(Error::new(Code::Configuration, text))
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
