//! Checks the free space of the disk under a metaserver's directory, and turns its I/O errors into messages with
//! advice.

use quarry_common::{Code, Error};
use std::fmt;
use std::io;
use std::path::Path;

/// Less free space than this is always low. The Raft log grows to half of it before it is purged.
const LOW_MIN: u64 = 1 << 30;

/// More free space than this is never low: it holds the metadata of ten million files.
const LOW_MAX: u64 = 10 << 30;

/// The size and free space of a file system, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    /// The size.
    pub total: u64,
    /// The space that an unprivileged process can still use.
    pub free: u64,
}

impl DiskSpace {
    /// The space of the file system that holds `path`.
    pub fn of(path: &Path) -> io::Result<DiskSpace> {
        let found = rustix::fs::statvfs(path)?;
        Ok(DiskSpace {
            total: found.f_blocks.saturating_mul(found.f_frsize),
            free: found.f_bavail.saturating_mul(found.f_frsize),
        })
    }

    /// Whether to warn: less than a twentieth is free.
    fn is_low(&self) -> bool {
        self.free < (self.total / 20).clamp(LOW_MIN, LOW_MAX)
    }
}

impl fmt::Display for DiskSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [free, total] = [self.free, self.total].map(|len| len >> 20);
        write!(f, "{free} of {total} MiB are free")
    }
}

/// The warning for a directory whose disk is nearly full. A failure to query the disk is reported elsewhere.
pub fn warning(dir: &Path) -> Option<String> {
    let space = DiskSpace::of(dir).ok().filter(DiskSpace::is_low)?;
    Some(format!(
        "the disk of the metaserver directory '{}' is nearly full ({space}): free some space, or \
         this metaserver will stop serving while the disk is full",
        dir.display()
    ))
}

/// Converts an I/O error on a file or directory.
pub fn io_error(path: &Path, what: &str, error: io::Error) -> Error {
    let path = path.display();
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            full(format_args!("{path} {what}"))
        }
        _ => {
            let remedy = remedy(&error.to_string());
            Error::new(Code::Io, format!("{path} {what}{remedy}")).with_source(error)
        }
    }
}

/// The advice for an OS error, which RocksDB passes on only as text.
fn remedy(error: &str) -> &'static str {
    let remedies = [
        (
            "Permission denied",
            "; make the metaserver's user the owner of the directory (chown), or run it as another user",
        ),
        (
            "Read-only file system",
            "; the file system is read-only: check it (dmesg) and remount it",
        ),
        (
            "Cannot allocate memory",
            "; give the metaserver more memory",
        ),
        (
            "Too many open files",
            "; raise the limit on open files (ulimit -n)",
        ),
    ];
    let found = remedies.iter().find(|(what, _)| error.contains(what));
    found.map_or("", |(_, remedy)| remedy)
}

/// Converts a RocksDB error, and names the object and the action. Damage and a full disk have their own codes.
pub fn rocks_error(name: &str, doing: &str, error: rocksdb::Error) -> Error {
    let text = format!("{name} {doing}: {error}");
    match error.kind() {
        rocksdb::ErrorKind::Corruption => Error::new(Code::ChecksumMismatch, text),
        // RocksDB has no error kind for this.
        _ if text.contains("No space left on device") || text.contains("Disk quota exceeded") => {
            full(format_args!("{name} {doing}"))
        }
        _ => {
            let remedy = remedy(&text);
            Error::new(Code::Io, format!("{text}{remedy}"))
        }
    }
}

/// Classifies a failure to read a metaserver's files: unless the system is the cause, a file is missing or unreadable.
pub fn as_damage(error: Error) -> Error {
    // The clone's text names the source.
    let text = error.clone().text;
    if error.code == Code::Io && remedy(&text).is_empty() {
        Error::new(Code::ChecksumMismatch, text)
    } else {
        error
    }
}

fn full(what: fmt::Arguments<'_>) -> Error {
    let text = format!("{what}: its disk is full; free some space on it");
    Error::new(Code::DiskFull, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_low_below_a_twentieth_or_a_gibibyte() {
        let is_low = |total: u64, free: u64| {
            let [total, free] = [total, free].map(|len| len << 30);
            DiskSpace { total, free }.is_low()
        };
        assert!(is_low(4, 0) && !is_low(4, 1));
        assert!(is_low(100, 4) && !is_low(100, 5));
        assert!(is_low(1000, 9) && !is_low(1000, 10));
    }

    #[test]
    fn a_full_disk_is_named_once_with_the_remedy() {
        let error = io::Error::from(io::ErrorKind::StorageFull);
        let error = io_error(Path::new("/d"), "cannot be written", error);
        assert_eq!(error.code, Code::DiskFull);
        let text = error.clone().text;
        assert_eq!(
            text,
            "/d cannot be written: its disk is full; free some space on it"
        );
    }
}
