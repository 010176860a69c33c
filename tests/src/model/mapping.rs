//! A memory mapping of a range of a file.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// The kernel maps whole pages.
const PAGE: u64 = 4_096;

/// A mapped range of a file. The file must not be truncated while it exists.
pub struct Mapping {
    start: *mut libc::c_void,
    whole: usize,
    /// The offset of the requested range in the first page.
    skip: usize,
    /// The length of the part that lies within the file.
    len: usize,
}

impl Mapping {
    /// Maps the part of a range that lies within the file, for reading and writing.
    ///
    /// # Errors
    /// Those of mmap(2). `ENXIO` if the range is past the end, where an access would raise SIGBUS, and for a directory,
    /// whose length depends on the file system.
    pub fn new(file: &File, at: u64, len: u64, shared: bool) -> io::Result<Mapping> {
        let meta = file.metadata()?;
        let in_file = meta.len().saturating_sub(at).min(len) as usize;
        if in_file == 0 || !meta.is_file() {
            return Err(io::Error::from_raw_os_error(libc::ENXIO));
        }
        let (from, skip) = (at / PAGE * PAGE, (at % PAGE) as usize);
        let whole = skip + in_file;
        let flags = if shared { libc::MAP_SHARED } else { libc::MAP_PRIVATE };
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the kernel chooses an unused address range.
        let start = unsafe {
            let none = std::ptr::null_mut();
            libc::mmap(none, whole, access, flags, file.as_raw_fd(), from as i64)
        };
        if start == libc::MAP_FAILED {
            Err(io::Error::last_os_error())
        } else {
            Ok(Mapping {
                start,
                whole,
                skip,
                len: in_file,
            })
        }
    }

    /// Writes to the whole range.
    pub fn write(&mut self, bytes: &[u8]) {
        // SAFETY: the mapping is long enough, writable and within the file, which is not truncated meanwhile.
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
        // SAFETY: this is the range that was mapped, and no reference into it exists.
        unsafe { libc::munmap(self.start, self.whole) };
    }
}
