//! A memory mapping of a range of a file.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// The kernel maps whole pages.
const PAGE: u64 = 4_096;

/// A mapped range of a file. Nobody may cut the file as long as it lives.
pub struct Mapping {
    start: *mut libc::c_void,
    whole: usize,
    /// The range that was asked for begins so far in the first page.
    skip: usize,
    /// As much of it is in the file.
    len: usize,
}

impl Mapping {
    /// Maps a range, as far as it is in the file, to read and write.
    ///
    /// # Errors
    /// That of mmap(2); `ENXIO` if none of it is in the file, which would be a SIGBUS. So it is of a directory, whose length is a
    /// file system's own.
    pub fn new(file: &File, at: u64, len: u64, shared: bool) -> io::Result<Mapping> {
        let meta = file.metadata()?;
        let in_file = meta.len().saturating_sub(at).min(len) as usize;
        if in_file == 0 || !meta.is_file() {
            return Err(io::Error::from_raw_os_error(libc::ENXIO));
        }
        let (from, skip) = (at / PAGE * PAGE, (at % PAGE) as usize);
        let whole = skip + in_file;
        let flags = if shared {
            libc::MAP_SHARED
        } else {
            libc::MAP_PRIVATE
        };
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the kernel chooses a place that nobody uses.
        let start = unsafe {
            let none = std::ptr::null_mut();
            libc::mmap(none, whole, access, flags, file.as_raw_fd(), from as i64)
        };
        match start == libc::MAP_FAILED {
            true => Err(io::Error::last_os_error()),
            false => Ok(Mapping {
                start,
                whole,
                skip,
                len: in_file,
            }),
        }
    }

    /// Writes to the whole range.
    pub fn write(&mut self, bytes: &[u8]) {
        // SAFETY: the mapping is as long, writable, and within the file, which nobody cuts meanwhile.
        unsafe {
            let to = self.start.cast::<u8>().add(self.skip);
            std::ptr::copy_nonoverlapping(bytes[..self.len].as_ptr(), to, self.len);
        }
    }

    /// Reads the whole range.
    pub fn read(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.len];
        // SAFETY: as above.
        unsafe {
            let from = self.start.cast::<u8>().add(self.skip);
            std::ptr::copy_nonoverlapping(from, bytes.as_mut_ptr(), self.len);
        }
        bytes
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: it was mapped so, and nobody has a reference into it.
        unsafe { libc::munmap(self.start, self.whole) };
    }
}
