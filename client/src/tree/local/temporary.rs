//! The names and locks of temporary files, and the removal of those that interrupted processes have left.

use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The prefix of temporary names.
const UNFINISHED: &str = ".quarry-";

/// How long an interrupted download can be resumed.
const RESUMABLE_FOR: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Returns a new temporary name in the directory of `target`. Its length does not depend on the target's name.
pub(crate) fn beside(target: &Path) -> PathBuf {
    numbered(target, rand::random())
}

pub(crate) fn numbered(target: &Path, number: u32) -> PathBuf {
    target.with_file_name(format!("{UNFINISHED}{number:08x}.part"))
}

/// The path of the journal that a temporary file has if it can be resumed.
pub(crate) fn journal_of(temporary: &Path) -> PathBuf {
    temporary.with_extension("sums")
}

/// Whether `name` is that of a temporary file or of its journal.
pub(crate) fn is_unfinished(name: &[u8]) -> bool {
    let rest = name.strip_prefix(UNFINISHED.as_bytes());
    let parts = rest.and_then(|rest| rest.split_at_checked(8));
    matches!(parts, Some((number, b".part" | b".sums")) if number.iter().all(u8::is_ascii_hexdigit))
}

/// Creates a private file, and locks it for as long as it is open.
pub(crate) fn create_locked(path: &Path) -> io::Result<File> {
    loop {
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        // Where there are no locks, `tidy` removes nothing.
        let _ = flock(&file, FlockOperation::LockExclusive);
        // It may have been removed before it was locked.
        if path.symlink_metadata().is_ok() {
            return Ok(file);
        }
    }
}

/// Opens and locks an existing entry, which may be of any kind. Fails with `WouldBlock` if it is in use.
pub(crate) fn open_locked(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    file.try_lock()?;
    if has_name(&file, path) {
        Ok(file)
    } else {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

/// Whether `path` still refers to `file`. The name of a resumable file is reused.
pub(crate) fn has_name(file: &File, path: &Path) -> bool {
    matches!((file.metadata(), path.symlink_metadata()), (Ok(open), Ok(named)) if open.ino() == named.ino())
}

/// Removes a temporary file and its journal, unless they are in use.
pub(crate) fn remove_unused(path: &Path) -> io::Result<()> {
    let Ok(_locked) = open_locked(path) else {
        return Ok(());
    };
    for path in [&journal_of(path), path] {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    Ok(())
}

/// Removes the temporary files that killed processes left in `folder`, except for downloads that can still be resumed.
/// Files that are still being written are locked and are skipped.
///
/// # Errors
/// As readdir(3) and unlink(2).
pub fn tidy(folder: &Path) -> io::Result<()> {
    remove_if(folder, |path| has_expired(path).unwrap_or(true))
}

/// Removes the downloads in `folder` that are too old to be resumed.
pub(crate) fn remove_expired(folder: &Path) -> io::Result<()> {
    remove_if(folder, |path| has_expired(path).unwrap_or(false))
}

/// Removes the unused temporary files in `folder` that `selects` returns true for, with their journals.
pub(crate) fn remove_if(folder: &Path, selects: impl Fn(&Path) -> bool) -> io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if is_unfinished(entry.file_name().as_bytes()) {
            let file = entry.path().with_extension("part");
            if selects(&file) {
                remove_unused(&file)?;
                // This may be a journal that has lost its file.
                remove_unused(&entry.path())?;
            }
        }
    }
    Ok(())
}

/// Returns `None` for a file without a journal.
fn has_expired(temporary: &Path) -> Option<bool> {
    let written = journal_of(temporary)
        .symlink_metadata()
        .ok()?
        .modified()
        .ok()?;
    Some(written.elapsed().is_ok_and(|age| age > RESUMABLE_FOR))
}
