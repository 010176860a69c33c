//! Creates directories, links and special files, and gives finished files their names.

use super::temporary;
use crate::tree::{Copied, local_error};
use quarry_common::error::{Code, Error, Result};
use quarry_common::sync::lock;
use quarry_common::wire::meta::{Attr, FileKind};
use rustix::fs::{CWD, FileType, FlockOperation, Mode, RenameFlags, flock};
use rustix::io::Errno;
use std::fs::{DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The permissions that the owner needs to fill a directory.
const OWNER_ALL: u32 = 0o700;

/// How long to wait for a directory's lock. Quarry holds it for one rename, so a longer holder is another program,
/// such as `flock DIR COMMAND`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks that the existing entry `there` may be replaced by one of `kind`. Inside a tree, only a regular file or an
/// entry of the same kind may be.
///
/// # Errors
/// `Exists` if it has to stay.
pub fn check_replaceable(
    path: &Path,
    there: &Metadata,
    kind: FileKind,
    replace: bool,
) -> Result<()> {
    if !replace {
        let text = format!("{}: already exists", path.display());
        return Err(Error::new(Code::Exists, text));
    }
    let (found, what) = kind_of(there);
    if found == FileKind::File || found == kind {
        Ok(())
    } else {
        Err(in_the_way(path, what))
    }
}

/// Returns the kind of a local file and a description for messages, such as "a directory".
pub fn kind_of(meta: &Metadata) -> (FileKind, &'static str) {
    let kind = meta.file_type();
    if kind.is_file() {
        (FileKind::File, "a file")
    } else if kind.is_dir() {
        (FileKind::Directory, "a directory")
    } else if kind.is_symlink() {
        (FileKind::Symlink, "a symbolic link")
    } else if kind.is_fifo() {
        (FileKind::Fifo, "a pipe")
    } else if kind.is_socket() {
        (FileKind::Socket, "a socket")
    } else if kind.is_char_device() {
        (FileKind::CharDevice, "a device")
    } else {
        (FileKind::BlockDevice, "a device")
    }
}

fn in_the_way(path: &Path, what: &str) -> Error {
    let text = format!(
        "{}: is {what}, which a recursive download neither follows nor replaces: remove it and get the tree again",
        path.display()
    );
    Error::new(Code::Exists, text)
}

/// Renames `from` to `to`, unless `to` exists. The file system needs neither `RENAME_NOREPLACE` nor hard links. If it
/// has neither, as exFAT over FUSE, only other Quarry processes on this machine are excluded atomically.
///
/// # Errors
/// `AlreadyExists` if `to` exists; otherwise as rename(2).
pub fn rename_no_replace(from: &Path, to: &Path) -> io::Result<()> {
    match rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // Container runtimes answer unknown system calls with EPERM.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP | Errno::PERM) => {}
        renamed => return Ok(renamed?),
    }
    match std::fs::hard_link(from, to) {
        Ok(()) => std::fs::remove_file(from),
        Err(error) if refuses_links(&error) => rename_under_lock(from, to),
        Err(error) => Err(error),
    }
}

/// An empty placeholder made with `O_EXCL` would exclude all programs, but a crash would leave it under the final name.
fn rename_under_lock(from: &Path, to: &Path) -> io::Result<()> {
    static THREADS: Mutex<()> = Mutex::new(());
    let _threads = lock(&THREADS);
    let _processes = lock_directory(parent_of(to));
    match to.symlink_metadata() {
        Ok(_) => Err(Errno::EXIST.into()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => std::fs::rename(from, to),
        Err(error) => Err(error),
    }
}

/// Locks a directory if that is possible. After one timeout, this process no longer waits.
fn lock_directory(path: &Path) -> Option<File> {
    static TIMED_OUT: AtomicBool = AtomicBool::new(false);
    let directory = File::open(path).ok()?;
    let begun = Instant::now();
    while flock(&directory, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
        if TIMED_OUT.load(Ordering::Relaxed) || begun.elapsed() > LOCK_TIMEOUT {
            TIMED_OUT.store(true, Ordering::Relaxed);
            return None;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Some(directory)
}

/// Returns the directory that contains `path`; `.` for a bare name.
pub fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

fn refuses_links(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::PERM | Errno::NOSYS | Errno::OPNOTSUPP | Errno::MLINK | Errno::XDEV)
    )
}

fn cause_of(error: &Error) -> Option<&io::Error> {
    error.source.as_ref()?.downcast_ref()
}

/// Whether [`link`] failed because the file system cannot make that hard link, so that a copy has to do.
pub fn is_link_unsupported(error: &Error) -> bool {
    cause_of(error).is_some_and(refuses_links)
}

/// Whether a local operation failed because the file system is full or the user's quota is used up.
pub fn is_out_of_space(error: &Error) -> bool {
    let errno = cause_of(error).and_then(Errno::from_io_error);
    matches!(errno, Some(Errno::NOSPC | Errno::DQUOT))
}

/// Creates an entry with `make`. An existing one is replaced by a rename, so that it stays if `make` fails.
fn create(path: &Path, replace: bool, make: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    match make(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && replace => {}
        made => return made,
    }
    let temporary = temporary::beside(path);
    make(&temporary)?;
    let renamed = std::fs::rename(&temporary, path);
    // The temporary name also remains if both names were links to one file.
    let _ = std::fs::remove_file(&temporary);
    renamed
}

/// Creates a symbolic link. [`apply`](super::apply) sets its owner and times.
///
/// # Errors
/// As symlink(2), naming the link.
pub fn create_symlink(target: &[u8], path: &Path, replace: bool) -> Result<()> {
    let target = std::ffi::OsStr::from_bytes(target);
    let made = create(path, replace, |at| std::os::unix::fs::symlink(target, at));
    made.map_err(|error| {
        let is_unsupported = refuses_links(&error);
        let mut error = local_error(path, "create the symbolic link", error);
        if is_unsupported {
            error.text += ": this file system has no symbolic links";
        }
        error
    })
}

/// Creates `new` as a hard link to `existing`.
pub fn link(existing: &Path, new: &Path, replace: bool) -> Result<()> {
    let made = create(new, replace, |at| std::fs::hard_link(existing, at));
    made.map_err(|error| local_error(new, "create the hard link", error))
}

/// Creates a pipe, socket or device with mode 0600. [`apply`](super::apply) sets its attributes. Returns
/// [`Copied::Skipped`] if the caller or the file system cannot create that kind of file.
///
/// # Errors
/// As mknod(2), naming the file.
pub fn create_node(path: &Path, attr: &Attr, replace: bool) -> Result<Copied> {
    let (kind, what) = match attr.kind {
        FileKind::CharDevice => (FileType::CharacterDevice, "a device"),
        FileKind::BlockDevice => (FileType::BlockDevice, "a device"),
        FileKind::Socket => (FileType::Socket, "a socket"),
        _ => (FileType::Fifo, "a pipe"),
    };
    let is_device = matches!(kind, FileType::CharacterDevice | FileType::BlockDevice);
    let mode = Mode::from_raw_mode(0o600);
    let make = |at: &Path| Ok(rustix::fs::mknodat(CWD, at, kind, mode, attr.device)?);
    let Err(error) = create(path, replace, make) else {
        return Ok(Copied::File(0));
    };
    match Errno::from_io_error(&error) {
        Some(Errno::PERM) if is_device => {
            Ok(Copied::Skipped(format!("only root can create {what}")))
        }
        Some(Errno::PERM | Errno::NOSYS | Errno::OPNOTSUPP) => Ok(Copied::Skipped(format!(
            "this file system cannot hold {what}"
        ))),
        _ => Err(local_error(path, "create", error)),
    }
}

/// Creates the root directory of a tree with mode 0700. Accepts an existing directory or a symbolic link to one.
pub fn make_top(path: &Path) -> Result<()> {
    match create_private(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        other => other.map_err(|error| local_error(path, "create", error)),
    }
}

/// Other users cannot enter the directory until it is complete and has its real mode.
fn create_private(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}

/// Creates a directory inside a tree with mode 0700. Accepts an existing directory, but not a symbolic link to one.
pub fn make_directory(path: &Path) -> Result<()> {
    match create_private(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let there = path.symlink_metadata();
            let there = there.map_err(|error| local_error(path, "stat", error))?;
            if there.is_dir() { Ok(()) } else { Err(in_the_way(path, kind_of(&there).1)) }
        }
        other => other.map_err(|error| local_error(path, "create", error)),
    }
}

/// Lets the owner fill a directory that an earlier run left read-only. The caller sets the real mode afterwards.
///
/// # Errors
/// As chmod(2).
pub fn reopen(directory: &Path) -> io::Result<()> {
    let mode = directory.metadata()?.mode();
    if mode & OWNER_ALL == OWNER_ALL {
        Ok(())
    } else {
        std::fs::set_permissions(directory, Permissions::from_mode(mode | OWNER_ALL))
    }
}

/// Converts a file name from the cluster to a local file name.
///
/// # Errors
/// `Invalid` if the name is empty, `.` or `..`, or contains `/` or a NUL byte.
pub fn local_name(name: &[u8]) -> Result<&std::ffi::OsStr> {
    let leads_away = name.is_empty()
        || name == b"."
        || name == b".."
        || name.iter().any(|byte| matches!(byte, b'/' | 0));
    if leads_away {
        let text = format!("invalid file name '{}'", name.escape_ascii());
        return Err(Error::new(Code::Invalid, text));
    }
    Ok(std::ffi::OsStr::from_bytes(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_concurrent_renames_to_one_name_exactly_one_succeeds() {
        for rename in [rename_no_replace, rename_under_lock] {
            let folder = tempfile::tempdir().unwrap();
            let to = folder.path().join("to");
            let attempt = |number: usize| {
                let from = folder.path().join(number.to_string());
                std::fs::write(&from, number.to_string()).unwrap();
                rename(&from, &to).map(|()| number)
            };
            let outcomes: Vec<_> = std::thread::scope(|scope| {
                let threads: Vec<_> = (0..8).map(|n| scope.spawn(move || attempt(n))).collect();
                threads.into_iter().map(|one| one.join().unwrap()).collect()
            });
            let (won, lost): (Vec<_>, Vec<_>) = outcomes.into_iter().partition(|one| one.is_ok());
            let [Ok(winner)] = won[..] else {
                panic!("{won:?}");
            };
            assert_eq!(std::fs::read_to_string(&to).unwrap(), winner.to_string());
            for lost in lost {
                assert_eq!(lost.unwrap_err().kind(), io::ErrorKind::AlreadyExists);
            }
        }
    }

    #[test]
    fn an_entry_stays_if_its_replacement_cannot_be_created() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        std::fs::write(&path, "old").unwrap();
        let unsupported = |at: &Path| {
            if at.exists() { Err(Errno::EXIST.into()) } else { Err(Errno::PERM.into()) }
        };
        create(&path, true, unsupported).unwrap_err();
        link(&path, &path, true).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
