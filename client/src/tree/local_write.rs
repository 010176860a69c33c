//! Writes downloaded files to the local file system. A file has a temporary name until it is complete.

use super::xattrs::{self, Xattrs};
use super::{Copied, local_error};
use crate::file::source::Piece;
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind};
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use std::fs::{DirBuilder, File, Metadata, Permissions};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::AsyncWrite;
use tokio::net::unix::pipe;

/// Bytes gathered for one write.
const WRITE_LEN: usize = 1 << 20;

/// A file of at most so many bytes may be written by the caller's thread: handing it to another one takes longer. (Measured: 48,786
/// files restored in 5.7 s instead of 8.5.)
const SHORT_LEN_MAX: usize = 256 << 10;

/// Symbolic links that are followed at most, as Linux does.
const LINKS_MAX: usize = 40;

/// A pipe without a reader is looked at again so often.
const READER_EVERY: Duration = Duration::from_millis(50);

/// A file with these bits runs as its owner, or its group.
const SET_UID: u32 = 0o4000;
const SET_GID: u32 = 0o2000;

/// Where a file goes that is fetched onto a name, as `cp` decides it.
pub enum Onto {
    /// A new file takes this name: the given one, or that to which a symbolic link leads.
    Name(PathBuf),
    /// Its bytes go into the device or the pipe that is there.
    Stream,
}

/// Looks at what is there.
///
/// # Errors
/// `IsDirectory`; as stat(2) and readlink(2), naming the file.
pub fn onto(local: &Path) -> Result<Onto> {
    let found = match local.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        found => Some(found.map_err(|error| local_error(local, "stat", error))?),
    };
    match found {
        Some(meta) if meta.is_dir() => {
            let text = format!("{}: is a directory", local.display());
            Err(Error::new(Code::IsDirectory, text))
        }
        Some(meta) if !meta.is_file() => Ok(Onto::Stream),
        Some(_) | None => led_to(local)
            .map(Onto::Name)
            .map_err(|error| local_error(local, "follow the symbolic link", error)),
    }
}

/// The name at the end of symbolic links, whether or not anything has it.
fn led_to(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_path_buf();
    for _ in 0..LINKS_MAX {
        match path.symlink_metadata() {
            Ok(meta) if meta.is_symlink() => {
                let target = std::fs::read_link(&path)?;
                path = path.parent().unwrap_or(Path::new("")).join(target);
            }
            Ok(_) => return Ok(path),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(path),
            Err(error) => return Err(error),
        }
    }
    Err(rustix::io::Errno::LOOP.into())
}

/// Opens a device or a pipe for writing; a pipe once it has a reader. Cancel-safe.
///
/// # Errors
/// As open(2), naming the file.
pub async fn open_stream(path: &Path) -> Result<Box<dyn AsyncWrite + Send + Unpin>> {
    let failed = |error| local_error(path, "write", error);
    let is_pipe = path.metadata().map_err(failed)?.file_type().is_fifo();
    if !is_pipe {
        let file = tokio::fs::File::options().write(true).open(path).await;
        return Ok(Box::new(file.map_err(failed)?));
    }
    // open(2) that waits for the reader would not end with the command.
    let no_reader = rustix::io::Errno::NXIO.raw_os_error();
    loop {
        match pipe::OpenOptions::new().open_sender(path) {
            Err(error) if error.raw_os_error() == Some(no_reader) => {
                tokio::time::sleep(READER_EVERY).await;
            }
            opened => return Ok(Box::new(opened.map_err(failed)?)),
        }
    }
}

/// Below the top of a tree nothing is followed, and nothing is replaced but regular files and what is of
/// the same kind.
///
/// # Errors
/// `Exists` for what stays, naming it and the remedy.
pub fn make_way(path: &Path, kind: FileKind, replace: bool) -> Result<()> {
    let there = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        there => there.map_err(|error| local_error(path, "stat", error))?,
    };
    if !replace {
        let text = format!("{}: already exists", path.display());
        return Err(Error::new(Code::Exists, text));
    }
    let (same, what) = kind_of(&there);
    match same == FileKind::File || same == kind {
        true => Ok(()),
        false => Err(in_the_way(path, what)),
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

/// How the names of files begin that are being written.
const UNFINISHED: &str = ".quarry-";

/// Whether a name is that of a file that is being written, or was when somebody was killed.
fn is_unfinished(name: &[u8]) -> bool {
    let rest = name.strip_prefix(UNFINISHED.as_bytes());
    let number = rest.and_then(|rest| rest.strip_suffix(b".part"));
    number.is_some_and(|number| number.len() == 8 && number.iter().all(u8::is_ascii_hexdigit))
}

/// Removes the temporary files that killed processes left in `folder`. Files that are still being written are locked
/// and are skipped.
///
/// # Errors
/// As readdir(3) and unlink(2).
pub fn tidy(folder: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if !is_unfinished(entry.file_name().as_bytes()) {
            continue;
        }
        // It may be anything that somebody has put there.
        let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let Ok(file) = rustix::fs::open(entry.path(), flags, Mode::empty()) else {
            continue;
        };
        if flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
            match std::fs::remove_file(entry.path()) {
                // It has its own name by now.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
    }
    Ok(())
}

/// Makes a file that nobody else reads before it has its mode, and locks it for as long as it is open.
fn create_locked(path: &Path) -> io::Result<File> {
    loop {
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        // Where there are no locks [`tidy`] removes nothing.
        let _ = flock(&file, FlockOperation::LockExclusive);
        // Else it was removed before it was locked.
        if path.symlink_metadata().is_ok() {
            return Ok(file);
        }
    }
}

/// Closes a duplicate of a file's descriptor. Network file systems hold back what is written until then, and may have no room for
/// it; for a local disk that is nothing to do, where fsync(2) of each small file would take long.
///
/// # Errors
/// As close(2).
fn close_twin(file: &File) -> io::Result<()> {
    loop {
        let twin = file.try_clone()?.into_raw_fd();
        // SAFETY: it is ours alone, and not used afterwards, whatever comes of it. (The standard library and rustix keep the result.)
        if unsafe { libc::close(twin) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
}

/// A local file that is being written under a temporary name. Dropping it before [`NewFile::finish`] removes the
/// temporary file.
pub struct NewFile {
    target: PathBuf,
    temporary: PathBuf,
    file: Option<File>,
    gathered: Vec<Bytes>,
    gathered_len: usize,
    gathered_at: u64,
    at: u64,
    /// Where the last bytes end that were written: holes are not.
    written: u64,
    /// The caller's thread writes it if it is short.
    by_caller: bool,
    named: bool,
    /// As [`xattrs::write`] says it.
    took_xattrs: io::Result<bool>,
    /// [`close_twin`], but for tests.
    close_twin: fn(&File) -> io::Result<()>,
}

/// The result of [`NewFile::finish`].
pub struct Named {
    /// The file's length in bytes.
    pub len: u64,
    /// Whether extended attributes were skipped because the file system does not support them.
    pub without_xattrs: bool,
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.named && self.file.is_some() {
            // Nothing more can be done about a file that cannot be removed either.
            let _ = std::fs::remove_file(&self.temporary);
        }
    }
}

impl NewFile {
    /// Prepares a file that will be named `target`. Nothing is created until the first write.
    pub fn new(target: &Path) -> NewFile {
        let name = format!("{UNFINISHED}{:08x}.part", rand::random::<u32>());
        NewFile {
            temporary: target.with_file_name(name),
            target: target.to_path_buf(),
            file: None,
            gathered: Vec::new(),
            gathered_len: 0,
            gathered_at: 0,
            at: 0,
            written: 0,
            by_caller: false,
            named: false,
            took_xattrs: Ok(true),
            close_twin,
        }
    }

    /// Writes a small file on the caller's thread instead of the blocking pool. Use this only if the caller has no
    /// connections to keep alive in the meantime.
    pub fn by_caller(mut self) -> NewFile {
        self.by_caller = true;
        self
    }

    /// Appends data or a hole.
    ///
    /// # Errors
    /// As write(2), naming the file.
    pub async fn write(self, piece: Piece) -> Result<NewFile> {
        let mut new = self;
        match piece {
            Piece::Data(bytes) => {
                new.at += bytes.len() as u64;
                new.gathered_len += bytes.len();
                new.gathered.push(bytes);
                if new.gathered_len >= WRITE_LEN {
                    return new.blocking(NewFile::flush).await;
                }
            }
            Piece::Zeros(len) => {
                if new.gathered_len > 0 {
                    new = new.blocking(NewFile::flush).await?;
                }
                new.at += len;
                new.gathered_at = new.at;
            }
        }
        Ok(new)
    }

    /// Flushes buffered data, sets the extended attributes, mode, times and (with `owners`) the owner, and renames the
    /// file to its target.
    ///
    /// # Errors
    /// System call errors, which name the file. `Exists` if the target exists and `replace` is false. `NoAttribute` if
    /// the file was created but the file system rejected one of its extended attributes.
    pub async fn finish(
        self,
        attr: Attr,
        xattrs: Xattrs,
        owners: bool,
        replace: bool,
    ) -> Result<Named> {
        let done = self.blocking(move |new| {
            new.flush()?;
            // While we may still write to it.
            new.took_xattrs = xattrs::write(new.open()?, &xattrs);
            new.name(&attr, owners, replace)
        });
        let mut done = done.await?;
        let took = std::mem::replace(&mut done.took_xattrs, Ok(true));
        Ok(Named {
            len: done.at,
            without_xattrs: !took.map_err(|error| without_some(&done.target, error))?,
        })
    }

    async fn blocking(
        self,
        work: impl FnOnce(&mut NewFile) -> io::Result<()> + Send + 'static,
    ) -> Result<NewFile> {
        let is_short = self.file.is_none() && self.gathered_len <= SHORT_LEN_MAX;
        let by_caller = self.by_caller && is_short;
        let work = move || {
            let mut new = self;
            match work(&mut new) {
                Ok(()) => Ok(new),
                Err(error) => Err(local_error(&new.target, "write", error)),
            }
        };
        if by_caller {
            return work();
        }
        let done = tokio::task::spawn_blocking(work);
        done.await
            .map_err(|error| Error::bug("a file write task failed").with_source(error))?
    }

    fn open(&mut self) -> io::Result<&mut File> {
        if self.file.is_none() {
            self.file = Some(create_locked(&self.temporary)?);
        }
        self.file
            .as_mut()
            .ok_or_else(|| io::Error::other("the file is not open"))
    }

    fn flush(&mut self) -> io::Result<()> {
        let gathered = std::mem::take(&mut self.gathered);
        let is_after_hole = self.gathered_at != self.written;
        let at = self.gathered_at;
        let file = self.open()?;
        if is_after_hole {
            rustix::fs::seek(&*file, rustix::fs::SeekFrom::Start(at))?;
        }
        write_all(file, &gathered)?;
        if self.gathered_len > 0 {
            self.written = self.at;
        }
        self.gathered_at = self.at;
        self.gathered_len = 0;
        Ok(())
    }

    fn name(&mut self, attr: &Attr, owners: bool, replace: bool) -> io::Result<()> {
        let (len, written, close_twin) = (self.at, self.written, self.close_twin);
        let file = self.open()?;
        if written < len {
            // A hole at the end.
            file.set_len(len)?;
        }
        // While the old file is there still, and before the times: what is held back would change them.
        close_twin(file)?;
        if owners {
            std::os::unix::fs::fchown(&*file, Some(attr.uid.0), Some(attr.gid.0))?;
        }
        // After the owner: a change of it takes the set-id bits away.
        file.set_permissions(match owners {
            true => Permissions::from_mode(attr.mode.into()),
            false => permissions(attr, &file.metadata()?),
        })?;
        rustix::fs::futimens(file.as_fd(), &times(attr))?;
        if replace {
            std::fs::rename(&self.temporary, &self.target)?;
        } else {
            std::fs::hard_link(&self.temporary, &self.target)?;
            std::fs::remove_file(&self.temporary)?;
        }
        self.named = true;
        Ok(())
    }
}

/// Writes all `pieces` in order, using vectored writes.
///
/// # Errors
/// As writev(2).
pub fn write_all(file: &mut File, pieces: &[Bytes]) -> io::Result<()> {
    use std::io::Write;
    let mut slices: Vec<IoSlice> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        let batch = rest.len().min(512);
        match file.write_vectored(&rest[..batch]) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut rest, written),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn timespec(time: Nanos) -> rustix::fs::Timespec {
    let (seconds, nanos) = time.parts();
    rustix::fs::Timespec {
        tv_sec: seconds,
        tv_nsec: nanos.into(),
    }
}

fn times(attr: &Attr) -> rustix::fs::Timestamps {
    rustix::fs::Timestamps {
        last_access: timespec(attr.atime),
        last_modification: timespec(attr.mtime),
    }
}

/// Returns the mode for a local copy of `attr`. As with `cp`, set-user-ID is kept only if the copy has the original's
/// owner, and set-group-ID only if it also has the original's group.
pub fn permissions(attr: &Attr, copy: &Metadata) -> Permissions {
    let mut mode = u32::from(attr.mode);
    let same_owner = copy.uid() == attr.uid.0;
    if !same_owner {
        mode &= !SET_UID;
    }
    if !same_owner || copy.gid() != attr.gid.0 {
        mode &= !SET_GID;
    }
    Permissions::from_mode(mode)
}

/// Sets the extended attributes, mode, times and (with `owners`) the owner of a file, or of a directory whose contents
/// are complete. Returns false if the file system does not support extended attributes.
pub fn finish(path: &Path, attr: &Attr, xattrs: &Xattrs, owners: bool) -> Result<bool> {
    let took = match xattrs.is_empty() {
        true => Ok(true),
        // While we may still write to it.
        false => File::open(path).and_then(|directory| xattrs::write(&directory, xattrs)),
    };
    finish_node(path, attr, owners)?;
    took.map_err(|error| without_some(path, error))
}

/// That something is there and lacks an extended attribute.
fn without_some(path: &Path, error: io::Error) -> Error {
    let mut error = local_error(path, "set all extended attributes", error);
    error.code = Code::NoAttribute;
    error
}

/// Sets mode, owner and times of a directory, a pipe or a device.
pub fn finish_node(path: &Path, attr: &Attr, owners: bool) -> Result<()> {
    let set = || -> io::Result<()> {
        if owners {
            std::os::unix::fs::chown(path, Some(attr.uid.0), Some(attr.gid.0))?;
        }
        std::fs::set_permissions(path, permissions(attr, &path.metadata()?))?;
        rustix::fs::utimensat(
            rustix::fs::CWD,
            path,
            &times(attr),
            rustix::fs::AtFlags::empty(),
        )?;
        Ok(())
    };
    set().map_err(|error| local_error(path, "set the mode and times", error))
}

/// Creates a symbolic link with the times of `attr` and, with `owners`, its owner.
pub fn symlink(target: &[u8], path: &Path, attr: &Attr, owners: bool, replace: bool) -> Result<()> {
    let target = std::ffi::OsStr::from_bytes(target);
    let make = || -> io::Result<()> {
        match std::os::unix::fs::symlink(target, path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && replace => {
                std::fs::remove_file(path)?;
                std::os::unix::fs::symlink(target, path)?;
            }
            other => other?,
        }
        if owners {
            std::os::unix::fs::lchown(path, Some(attr.uid.0), Some(attr.gid.0))?;
        }
        rustix::fs::utimensat(
            rustix::fs::CWD,
            path,
            &times(attr),
            rustix::fs::AtFlags::SYMLINK_NOFOLLOW,
        )?;
        Ok(())
    };
    make().map_err(|error| local_error(path, "create the symbolic link", error))
}

/// Creates `new` as a hard link to `existing`.
pub fn link(existing: &Path, new: &Path, replace: bool) -> Result<()> {
    let make = || match std::fs::hard_link(existing, new) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && replace => {
            std::fs::remove_file(new)?;
            std::fs::hard_link(existing, new)
        }
        other => other,
    };
    make().map_err(|error| local_error(new, "create the hard link", error))
}

/// Creates the root directory of a tree with mode 0700. Accepts an existing directory or a symbolic link to one.
pub fn make_top(path: &Path) -> Result<()> {
    match create_private(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        other => other.map_err(|error| local_error(path, "create", error)),
    }
}

/// Until it is finished nobody else sees what is in it, also if it never is.
fn create_private(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}

/// Creates a directory inside a tree with mode 0700. Accepts an existing directory, but not a symbolic link to one.
pub fn make_directory(path: &Path) -> Result<()> {
    match create_private(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let there = path.symlink_metadata();
            let there = there.map_err(|error| local_error(path, "stat", error))?;
            match there.is_dir() {
                true => Ok(()),
                false => Err(in_the_way(path, kind_of(&there).1)),
            }
        }
        other => other.map_err(|error| local_error(path, "create", error)),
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

/// Creates a pipe, socket or device. Returns [`Copied::Skipped`] if the caller lacks the permission.
pub fn make_node(path: &Path, attr: &Attr, owners: bool, replace: bool) -> Result<Copied> {
    use rustix::fs::FileType;
    let (kind, what) = match attr.kind {
        FileKind::CharDevice => (FileType::CharacterDevice, "a device"),
        FileKind::BlockDevice => (FileType::BlockDevice, "a device"),
        FileKind::Socket => (FileType::Socket, "a socket"),
        _ => (FileType::Fifo, "a pipe"),
    };
    let mode = rustix::fs::Mode::from_raw_mode(0o600);
    let make = || rustix::fs::mknodat(rustix::fs::CWD, path, kind, mode, attr.device);
    let made = match make() {
        Err(rustix::io::Errno::EXIST) if replace => {
            std::fs::remove_file(path).and_then(|()| make().map_err(io::Error::from))
        }
        other => other.map_err(io::Error::from),
    };
    match made {
        Ok(()) => finish_node(path, attr, owners).map(|()| Copied::File(0)),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Ok(Copied::Skipped(format!("only root can create {what}")))
        }
        Err(error) => Err(local_error(path, "create", error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_for_which_there_is_no_room_when_it_is_closed_replaces_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("file");
        std::fs::write(&target, "old").unwrap();
        for (has_space, there) in [(false, "old"), (true, "new")] {
            let mut new = NewFile::new(&target);
            if !has_space {
                new.close_twin = |_| Err(rustix::io::Errno::NOSPC.into());
            }
            let new = new.write(Piece::Data("new".into())).await.unwrap();
            let attr = Attr {
                mode: 0o600,
                ..Attr::default()
            };
            let finished = new.finish(attr, Xattrs::default(), false, true);
            assert_eq!(finished.await.is_ok(), has_space);
            assert_eq!(std::fs::read_to_string(&target).unwrap(), there);
            let names = std::fs::read_dir(folder.path()).unwrap();
            assert_eq!(names.count(), 1, "nothing unfinished is left");
        }
    }
}
