//! Tracks whether a disk has failed, and classifies IO errors.
//!
//! A failed write or sync is final: after a failed fdatasync, the next one may succeed although the
//! old bytes are still on the disk. The disk then refuses writes and is reported as failed. Reads
//! continue, because every byte is verified by a checksum.

use super::watchdog::Watchdog;
use quarry_common::{Code, Error, Result, invariant};
use std::io;
use std::path::Path;
use std::sync::OnceLock;

/// Whether the disk failed, and why.
#[derive(Default)]
pub struct Health {
    failure: OnceLock<String>,
    pub watchdog: Watchdog,
    /// Tests make every sync fail with this.
    #[cfg(test)]
    pub syncs_fail: std::sync::atomic::AtomicBool,
}

impl Health {
    /// A record that belongs to no disk, and logs no failure.
    pub fn scratch() -> Health {
        Health {
            failure: String::new().into(),
            ..Health::default()
        }
    }

    /// Returns `DiskFailed` with the first failure if the disk has failed.
    pub fn check(&self) -> Result<()> {
        match self.failure.get() {
            None => Ok(()),
            Some(why) => Err(Error::new(
                Code::DiskFailed,
                format!(
                    "the disk was taken out of service: {why}; replace it, or check it and restart the dataserver"
                ),
            )),
        }
    }

    /// The first failure.
    pub fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    /// Takes the disk out of service for writes.
    pub fn fail(&self, why: String) -> Error {
        if self.failure.set(why.clone()).is_ok() {
            tracing::error!("disk failed: {why}");
        }
        Error::new(Code::DiskFailed, why)
    }

    /// Checks an [`invariant`] of the disk's files, and fails the disk if it is broken.
    pub(crate) fn require(&self, holds: bool, invariant: &str) -> Result<()> {
        invariant::check(holds, invariant).map_err(|error| self.fail(error.text))
    }

    /// Classifies an error from modifying `path`. A lack of space, memory or file descriptors is transient. Any
    /// other error fails the disk.
    pub fn write_error(&self, doing: &str, path: &Path, error: io::Error) -> Error {
        let text = format!("cannot {doing} {}: {error}", path.display());
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Error::new(Code::DiskFull, text)
            }
            io::ErrorKind::OutOfMemory => Error::new(Code::Overloaded, text),
            _ if is_out_of_files(&error) => Error::new(
                Code::Overloaded,
                format!("{text}; raise the open-file limit (ulimit -n)"),
            ),
            _ => self.fail(text),
        }
    }

    /// Fails the disk after a sync error, regardless of the errno.
    pub fn sync_error(&self, path: &Path, error: io::Error) -> Error {
        self.fail(format!("cannot sync {}: {error}", path.display()))
    }
}

/// Whether this process or this machine has too many files open.
pub fn is_out_of_files(error: &io::Error) -> bool {
    use rustix::io::Errno;
    [Errno::MFILE, Errno::NFILE]
        .iter()
        .any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// Whether the error indicates an unreadable sector. Other sectors may still be readable.
pub fn is_bad_sector(error: &io::Error) -> bool {
    use rustix::io::Errno;
    // Direct IO reports a medium error as `ENODATA`.
    [Errno::IO, Errno::NODATA]
        .iter()
        .any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// Converts an IO error on which no acknowledgement depends. Does not fail the disk.
pub fn io_error(doing: &str, path: &Path, error: io::Error) -> Error {
    let remedy = match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "; make the user that runs the dataserver the owner of the directory (chown), or run it as another user"
        }
        io::ErrorKind::ReadOnlyFilesystem => {
            "; the file system is read-only: check it (dmesg) and remount it"
        }
        io::ErrorKind::StorageFull => "; free some space on it",
        _ if is_out_of_files(&error) => "; raise the open-file limit (ulimit -n)",
        _ => "",
    };
    let code = match error.kind() {
        io::ErrorKind::PermissionDenied => Code::AccessDenied,
        io::ErrorKind::ReadOnlyFilesystem => Code::ReadOnly,
        io::ErrorKind::StorageFull => Code::DiskFull,
        io::ErrorKind::NotFound => Code::NotFound,
        io::ErrorKind::OutOfMemory => Code::Overloaded,
        _ if is_out_of_files(&error) => Code::Overloaded,
        _ => Code::Io,
    };
    Error::new(
        code,
        format!("cannot {doing} {}: {error}{remedy}", path.display()),
    )
    .with_source(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_exhaustion_is_reported_as_overload() {
        use rustix::io::Errno;
        for (errno, code) in [
            (Errno::MFILE, Code::Overloaded),
            (Errno::NFILE, Code::Overloaded),
            (Errno::NOMEM, Code::Overloaded),
            (Errno::IO, Code::Io),
        ] {
            let error = io_error("read", Path::new("x"), errno.into());
            assert_eq!(error.code, code, "{error}");
        }
    }
}
