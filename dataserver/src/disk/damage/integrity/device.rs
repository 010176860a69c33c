//! Reads files from the device, bypassing the page cache, through one buffer of fixed size.

use crate::disk::format::layout::{SECTOR_LEN, sector_end};
use crate::disk::reads::reading::unreadable;
use quarry_common::{Code, Error, Result, encryption};
use rustix::fs::{Advice, OFlags};
use std::fs::{File, OpenOptions};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

/// The size of one read. A hard disk transfers this much in the time of two or three seeks, and a client's request waits
/// behind it for about 20 ms.
pub(super) const WINDOW_LEN: usize = 4 << 20;

/// A read buffer and the pace at which it is filled.
pub struct DeviceReader<'a> {
    buffer: Vec<u8>,
    pace: Box<dyn FnMut(u64, Duration) -> Result<()> + 'a>,
}

impl<'a> DeviceReader<'a> {
    /// A reader that calls `pace` after each read, with its length and the time spent on the file since the last call.
    /// `pace` may sleep, or abort with an error.
    pub fn new(pace: impl FnMut(u64, Duration) -> Result<()> + 'a) -> DeviceReader<'a> {
        DeviceReader {
            buffer: Vec::new(),
            pace: Box::new(pace),
        }
    }

    /// A reader at full speed.
    pub fn unpaced() -> DeviceReader<'a> {
        DeviceReader::new(|_, _| Ok(()))
    }

    /// Opens a file. `what` names its contents in errors.
    ///
    /// # Errors
    /// `ChunkMissing` if it does not exist; `ChecksumMismatch` if it is unreadable; `Overloaded`.
    pub(super) fn open(
        &mut self,
        path: &Path,
        direct_io: bool,
        what: String,
    ) -> Result<Window<'_>> {
        let mut options = OpenOptions::new();
        let resumed_at = Instant::now();
        // Without inline encryption, fscrypt accepts direct IO but reads through the page cache.
        let direct_io = direct_io && !encryption::uses_fscrypt(path);
        if direct_io {
            options.custom_flags(OFlags::DIRECT.bits() as i32);
        }
        let opened = options.read(true).open(path);
        let file = opened.map_err(|error| failure(&what, error))?;
        let metadata = file.metadata().map_err(|error| failure(&what, error))?;
        Ok(Window {
            buffer: &mut self.buffer,
            pace: &mut *self.pace,
            resumed_at,
            file,
            direct_io,
            what,
            file_len: metadata.len(),
            read_ahead_until: metadata.len(),
            at: 0,
            start: 0,
            filled: 0,
        })
    }
}

/// An open file, and the part of it that is in the buffer.
pub struct Window<'a> {
    buffer: &'a mut Vec<u8>,
    pace: &'a mut dyn FnMut(u64, Duration) -> Result<()>,
    /// When the file was opened, or the last pause ended.
    resumed_at: Instant,
    file: File,
    direct_io: bool,
    what: String,
    file_len: u64,
    read_ahead_until: u64,
    /// The offset of the buffered bytes in the file.
    at: u64,
    /// The offset of the buffered bytes in the buffer, which is aligned for direct IO.
    start: usize,
    filled: usize,
}

impl Window<'_> {
    /// The length of the file when it was opened.
    pub fn file_len(&self) -> u64 {
        self.file_len
    }

    /// Reads no sector beyond this offset unless it is asked for.
    pub fn limit_read_ahead(&mut self, until: u64) {
        self.read_ahead_until = until;
    }

    /// `len` bytes at offset `at`; `len` is at most a megabyte. Ascending offsets read the file once.
    ///
    /// # Errors
    /// `ChecksumMismatch` if the file is too short or unreadable; errors from `pace`.
    pub fn get(&mut self, at: u64, len: usize) -> Result<&[u8]> {
        let end = at + len as u64;
        if at < self.at || end > self.at + self.filled as u64 {
            self.fill(at, end)?;
        }
        if end > self.at + self.filled as u64 {
            return Err(failure(&self.what, io::ErrorKind::UnexpectedEof.into()));
        }
        let from = self.start + (at - self.at) as usize;
        Ok(&self.buffer[from..from + len])
    }

    fn fill(&mut self, at: u64, end: u64) -> Result<()> {
        (self.at, self.filled) = (at - at % SECTOR_LEN as u64, 0);
        let until = sector_end(end.max(self.read_ahead_until));
        let len = (until - self.at).min(WINDOW_LEN as u64) as usize;
        if self.buffer.len() < len + SECTOR_LEN {
            *self.buffer = vec![0; len.next_power_of_two() + SECTOR_LEN];
        }
        self.start = self.buffer.as_ptr().align_offset(SECTOR_LEN);
        self.evict(len);
        // A read that ends inside a sector has reached the end of the file.
        while self.filled < len && self.filled.is_multiple_of(SECTOR_LEN) {
            let rest = &mut self.buffer[self.start + self.filled..self.start + len];
            match self.file.read_at(rest, self.at + self.filled as u64) {
                Ok(0) => break,
                Ok(read) => self.filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(failure(&self.what, error)),
            }
        }
        self.evict(len);
        (self.pace)(self.filled as u64, self.resumed_at.elapsed())?;
        self.resumed_at = Instant::now();
        Ok(())
    }

    /// Without direct IO, asks the kernel to drop the window's pages: before a read so that it reaches the device, and
    /// afterwards so that it displaces nothing.
    fn evict(&self, len: usize) {
        if !self.direct_io {
            let len = NonZeroU64::new(len as u64);
            let _hint = rustix::fs::fadvise(&self.file, self.at, len, Advice::DontNeed);
        }
    }
}

fn failure(what: &str, error: io::Error) -> Error {
    match error.kind() {
        // These errors affect every file of the disk, and must not get all of them quarantined.
        io::ErrorKind::InvalidInput | io::ErrorKind::PermissionDenied => {
            Error::new(Code::Io, format!("cannot read {what}: {error}"))
        }
        _ => unreadable(what, error),
    }
}
