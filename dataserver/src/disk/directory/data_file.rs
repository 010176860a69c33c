//! Low-level file IO: aligned buffers, direct IO and syncs.

use super::health::Health;
use crate::disk::format::layout::SECTOR_LEN;
use bytes::Bytes;
use quarry_common::limits::FRAME_LEN_MAX;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result};
use rustix::fs::OFlags;
use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, IoSlice};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// The maximum size of one write. Direct writes of 1 MiB measured fastest.
pub const BUFFER_LEN: usize = FRAME_LEN_MAX;

/// Whether direct IO can write `bytes` from where they are: whole sectors at an aligned address.
pub fn is_aligned(bytes: &[u8]) -> bool {
    let is_whole = !bytes.is_empty() && bytes.len().is_multiple_of(SECTOR_LEN);
    is_whole && bytes.as_ptr().addr().is_multiple_of(SECTOR_LEN)
}

/// A write buffer, aligned for direct IO.
pub struct Buffer {
    bytes: Vec<u8>,
    start: usize,
    filled: usize,
}

impl Buffer {
    fn new() -> Buffer {
        let bytes = vec![0; BUFFER_LEN + SECTOR_LEN];
        let start = bytes.as_ptr().align_offset(SECTOR_LEN);
        Buffer {
            bytes,
            start,
            filled: 0,
        }
    }

    /// Appends as much of `bytes` as fits and returns how much that was.
    pub fn push(&mut self, bytes: &[u8]) -> usize {
        let len = bytes.len().min(BUFFER_LEN - self.filled);
        let at = self.start + self.filled;
        self.bytes[at..at + len].copy_from_slice(&bytes[..len]);
        self.filled += len;
        len
    }

    /// Pads with zeros to a multiple of `unit`, which must divide the buffer's capacity.
    pub fn pad_to(&mut self, unit: usize) {
        let padded = self.filled.next_multiple_of(unit);
        self.bytes[self.start + self.filled..self.start + padded].fill(0);
        self.filled = padded;
    }

    /// How many bytes it holds.
    pub fn len(&self) -> usize {
        self.filled
    }

    /// Whether nothing more fits.
    pub fn is_full(&self) -> bool {
        self.filled == BUFFER_LEN
    }

    /// The buffered bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[self.start..self.start + self.filled]
    }

    /// Empties the buffer.
    pub fn clear(&mut self) {
        self.filled = 0;
    }
}

/// A pool of buffers, because faulting in fresh memory is slower than the disk.
#[derive(Default)]
pub struct Buffers(Mutex<Vec<Buffer>>);

/// Limit on pooled buffers. Any more are freed.
const BUFFERS_KEPT: usize = 16;

impl Buffers {
    /// An empty buffer.
    pub fn take(&self) -> Buffer {
        lock(&self.0).pop().unwrap_or_else(Buffer::new)
    }

    /// Returns a buffer to the pool.
    pub fn give(&self, mut buffer: Buffer) {
        buffer.clear();
        let mut kept = lock(&self.0);
        if kept.len() < BUFFERS_KEPT {
            kept.push(buffer);
        }
    }
}

/// A file that is written in whole sectors.
pub struct DataFile {
    file: File,
    path: PathBuf,
}

impl DataFile {
    /// Creates a file that must not exist; `ChunkUsed` if it does.
    pub fn create(path: &Path, direct_io: bool, health: &Health) -> Result<DataFile> {
        let _io = health.watchdog.begin();
        let file = options(direct_io)
            .create_new(true)
            .open(path)
            .map_err(|error| match error.kind() {
                ErrorKind::AlreadyExists => Error::new(
                    Code::ChunkUsed,
                    format!("{} already exists: use another chunk id", path.display()),
                ),
                _ => health.write_error("create", path, error),
            })?;
        Ok(DataFile {
            file,
            path: path.to_path_buf(),
        })
    }

    /// Opens an existing file for writing.
    pub fn open(path: &Path, direct_io: bool, health: &Health) -> Result<DataFile> {
        let _io = health.watchdog.begin();
        let file = options(direct_io)
            .open(path)
            .map_err(|error| health.write_error("open", path, error))?;
        Ok(DataFile {
            file,
            path: path.to_path_buf(),
        })
    }

    /// Extends the file to the end of `range`, and allocates that if the file system frees the unused part on truncation.
    pub fn allocate(&self, range: Range<u64>, health: &Health) -> Result<()> {
        use rustix::fs::{FallocateFlags, fallocate, fstatfs};
        use rustix::io::Errno;
        /// `BTRFS_SUPER_MAGIC`. Btrfs keeps a whole extent for as long as any part of it is in use.
        const BTRFS: u32 = 0x9123_683e;
        let _io = health.watchdog.begin();
        if fstatfs(&self.file).is_ok_and(|found| found.f_type as u32 == BTRFS) {
            return self.set_len(range.end, health);
        }
        let len = range.end - range.start;
        match fallocate(&self.file, FallocateFlags::empty(), range.start, len) {
            Ok(()) => Ok(()),
            Err(Errno::OPNOTSUPP) => self.set_len(range.end, health),
            Err(error) => Err(health.write_error("allocate", &self.path, error.into())),
        }
    }

    /// Writes `bytes`, whole sectors from a [`Buffer`], at `at`.
    pub fn write(&self, at: u64, bytes: &[u8], health: &Health) -> Result<()> {
        let _io = health.watchdog.begin();
        health.require(
            at.is_multiple_of(SECTOR_LEN as u64) && bytes.len().is_multiple_of(SECTOR_LEN),
            "a write covers whole sectors",
        )?;
        self.file
            .write_all_at(bytes, at)
            .map_err(|error| health.write_error("write", &self.path, error))
    }

    /// Writes `pieces`, each of which [is aligned](is_aligned), one after another at `at`.
    pub fn write_pieces(&self, mut at: u64, pieces: &[Bytes], health: &Health) -> Result<()> {
        let _io = health.watchdog.begin();
        health.require(
            at.is_multiple_of(SECTOR_LEN as u64),
            "a write begins at a sector",
        )?;
        let failed = |error| health.write_error("write", &self.path, error);
        let mut slices: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
        let mut rest = &mut slices[..];
        while !rest.is_empty() {
            match rustix::io::pwritev(&self.file, rest, at) {
                Ok(0) => return Err(failed(ErrorKind::WriteZero.into())),
                Ok(written) => {
                    at += written as u64;
                    IoSlice::advance_slices(&mut rest, written);
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(failed(error.into())),
            }
        }
        Ok(())
    }

    /// Truncates or extends the file to `len` bytes.
    pub fn set_len(&self, len: u64, health: &Health) -> Result<()> {
        let _io = health.watchdog.begin();
        self.file
            .set_len(len)
            .map_err(|error| health.write_error("set the length of", &self.path, error))
    }

    /// The length of the file in bytes.
    pub fn len(&self) -> Result<u64> {
        Ok(self
            .file
            .metadata()
            .map_err(|error| super::health::io_error("stat", &self.path, error))?
            .len())
    }

    /// Whether the file's path still leads to it. Readers open it by path.
    pub fn is_in_place(&self) -> bool {
        match (self.file.metadata(), std::fs::metadata(&self.path)) {
            (Ok(open), Ok(named)) => (open.dev(), open.ino()) == (named.dev(), named.ino()),
            _ => false,
        }
    }

    /// Makes the file's data and length durable. An error fails the disk.
    pub fn sync(&self, health: &Health) -> Result<()> {
        let _io = health.watchdog.begin();
        #[cfg(test)]
        if health.syncs_fail.load(std::sync::atomic::Ordering::Relaxed) {
            return Err(health.sync_error(&self.path, rustix::io::Errno::IO.into()));
        }
        self.file
            .sync_data()
            .map(|()| health.watchdog.note_sync())
            .map_err(|error| health.sync_error(&self.path, error))
    }
}

fn options(direct_io: bool) -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    if direct_io {
        options.custom_flags(OFlags::DIRECT.bits() as i32);
    }
    options
}

/// Makes a directory's entries durable. An error fails the disk, unless the directory could not be opened for a
/// transient reason, such as the open-file limit.
pub fn sync_directory(path: &Path, health: &Health) -> Result<()> {
    let _io = health.watchdog.begin();
    let folder = File::open(path).map_err(|error| health.write_error("open", path, error))?;
    folder
        .sync_all()
        .map_err(|error| health.sync_error(path, error))
}

/// Whether the file system of `dir` supports direct writes of one sector.
pub fn takes_direct_io(dir: &Path) -> Result<bool> {
    let path = dir.join("direct-io.probe");
    let mut buffer = Buffer::new();
    buffer.push(&[1; SECTOR_LEN]);
    let attempt = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .custom_flags(OFlags::DIRECT.bits() as i32)
        .open(&path)
        .and_then(|file| file.write_all_at(buffer.bytes(), 0));
    let removed = std::fs::remove_file(&path);
    match attempt {
        Ok(()) => removed
            .map(|()| true)
            .map_err(|error| super::health::io_error("remove", &path, error)),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => Ok(false),
        Err(error) => Err::<bool, Error>(super::health::io_error("write", &path, error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::Code;

    #[test]
    fn a_broken_invariant_fails_the_disk_before_anything_is_written() {
        quarry_common::invariant::recover_on_this_thread();
        let (dir, health) = (tempfile::tempdir().unwrap(), Health::default());
        let file = DataFile::create(&dir.path().join("file"), false, &health).unwrap();
        let error = file.write(1, &[7; SECTOR_LEN], &health).unwrap_err();
        assert_eq!(error.code, Code::DiskFailed);
        assert_eq!(health.check().unwrap_err().code, Code::DiskFailed);
        assert_eq!(file.len(), Ok(0));
    }
}
