//! Resolves the destination of a single downloaded file, and writes to devices, pipes and open descriptors.

use super::create::parent_of;
use crate::file::progress::Progress;
use crate::file::source::{Piece, Source};
use crate::tree::local_error;
use quarry_common::error::{Code, Error, Result};
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::net::unix::pipe;

/// The number of symbolic links that are followed, as in Linux.
const LINKS_MAX: usize = 40;

/// How often a pipe without a reader is tried again.
const READER_EVERY: Duration = Duration::from_millis(50);

/// Holes are written from this buffer.
static ZEROS: [u8; 1 << 20] = [0; 1 << 20];

/// Where a downloaded file goes.
pub enum Onto {
    /// A new file takes this name: the given one, or the target of a symbolic link.
    Name(PathBuf),
    /// The contents are written to something that exists.
    Stream(Stream),
}

/// A destination that is written in place.
pub enum Stream {
    /// `/dev/null`.
    Null,
    /// A named pipe.
    Pipe,
    /// Any other device.
    Device,
    /// A descriptor of this process, named as `/dev/stdout` or `/dev/fd/N`. Replacing the file behind it would lose
    /// whatever else is written to the descriptor.
    Descriptor(RawFd),
}

/// Examines the destination `local`.
///
/// # Errors
/// `IsDirectory`; as stat(2) and readlink(2), naming the file.
pub fn onto(local: &Path) -> Result<Onto> {
    let found = match local.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        found => Some(found.map_err(|error| local_error(local, "stat", error))?),
    };
    let end =
        || follow(local).map_err(|error| local_error(local, "follow the symbolic link", error));
    let Some(meta) = found else {
        return end();
    };
    let kind = meta.file_type();
    if kind.is_dir() {
        let text = format!("{}: is a directory", local.display());
        return Err(Error::new(Code::IsDirectory, text));
    }
    if kind.is_char_device() && meta.rdev() == rustix::fs::makedev(1, 3) {
        return Ok(Onto::Stream(Stream::Null));
    }
    Ok(match end()? {
        Onto::Name(_) if kind.is_fifo() => Onto::Stream(Stream::Pipe),
        Onto::Name(_) if !kind.is_file() => Onto::Stream(Stream::Device),
        end => end,
    })
}

/// Follows symbolic links to a name, which need not exist, or to a descriptor.
fn follow(path: &Path) -> io::Result<Onto> {
    let mut path = path.to_path_buf();
    for _ in 0..LINKS_MAX {
        match path.symlink_metadata() {
            Ok(meta) if meta.is_symlink() => {
                if let Some(descriptor) = descriptor_of(&path) {
                    return Ok(Onto::Stream(Stream::Descriptor(descriptor)));
                }
                let target = std::fs::read_link(&path)?;
                path = path.parent().unwrap_or(Path::new("")).join(target);
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(_) | Err(_) => return Ok(Onto::Name(path)),
        }
    }
    Err(rustix::io::Errno::LOOP.into())
}

fn descriptor_of(link: &Path) -> Option<RawFd> {
    let number = link.file_name()?.to_str()?.parse().ok()?;
    let own = Path::new("/proc/self/fd").canonicalize().ok()?;
    (parent_of(link).canonicalize().ok()? == own).then_some(number)
}

impl Stream {
    /// Writes all of `contents` to the stream at `path`, and returns their length. Waits for a pipe to have a reader.
    /// Cancel-safe.
    ///
    /// # Errors
    /// As open(2) and write(2), naming the stream, and errors reading `contents`.
    pub async fn write(
        self,
        path: &Path,
        contents: impl Source,
        progress: &Progress,
    ) -> Result<u64> {
        let failed = |error| write_error(path, &error);
        let mut file = match self {
            Stream::Null => return pump(contents, None, path, progress).await,
            Stream::Pipe => {
                let mut pipe = open_pipe(path).await.map_err(failed)?;
                return pump(contents, Some(&mut pipe), path, progress).await;
            }
            Stream::Device => {
                let file = tokio::fs::File::options().write(true).open(path).await;
                file.map_err(|error| local_error(path, "write", error))?
            }
            Stream::Descriptor(number) => {
                // SAFETY: /proc has just listed the descriptor as open, and the caller who named it keeps it open.
                let copy = unsafe { BorrowedFd::borrow_raw(number) }.try_clone_to_owned();
                tokio::fs::File::from_std(copy.map_err(failed)?.into())
            }
        };
        let written = pump(contents, Some(&mut file), path, progress).await?;
        // A block device reports write errors only when it is synced.
        let kind = file.metadata().await.map_err(failed)?.file_type();
        if kind.is_block_device() {
            file.sync_all().await.map_err(failed)?;
        }
        Ok(written)
    }
}

/// The error has no source, because a full device says nothing about the destination of other files.
fn write_error(path: &Path, error: &io::Error) -> Error {
    Error::new(
        Code::Io,
        format!("{}: cannot write: {error}", path.display()),
    )
}

/// Without a `writer`, the data is still read and verified, but holes take no time.
async fn pump(
    mut contents: impl Source,
    mut writer: Option<&mut (dyn AsyncWrite + Send + Unpin)>,
    path: &Path,
    progress: &Progress,
) -> Result<u64> {
    let failed = |error| write_error(path, &error);
    let mut total = 0;
    while let Some(piece) = contents.next().await? {
        let (len, bytes) = match &piece {
            Piece::Data(bytes) => (bytes.len() as u64, &bytes[..]),
            Piece::Zeros(len) => (*len, &ZEROS[..]),
        };
        let mut left = len;
        while left > 0
            && let Some(writer) = &mut writer
        {
            let now = left.min(bytes.len() as u64);
            let written = writer.write_all(&bytes[..now as usize]).await;
            written.map_err(failed)?;
            left -= now;
        }
        Progress::add(&progress.bytes, len);
        total += len;
    }
    if let Some(writer) = writer {
        writer.flush().await.map_err(failed)?;
    }
    Ok(total)
}

/// Polls for a reader, because a blocking open(2) could not be cancelled.
async fn open_pipe(path: &Path) -> io::Result<pipe::Sender> {
    let no_reader = rustix::io::Errno::NXIO.raw_os_error();
    loop {
        match pipe::OpenOptions::new().open_sender(path) {
            Err(error) if error.raw_os_error() == Some(no_reader) => {
                tokio::time::sleep(READER_EVERY).await;
            }
            opened => return opened,
        }
    }
}
