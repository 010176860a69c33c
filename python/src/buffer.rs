//! Lends the memory of a Python object to a task, so that data is copied once and without the GIL.

use bytes::Bytes;
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;

const HUGE_PAGE_LEN: usize = 2 << 20;

/// From this size on, glibc gives an allocation a mapping of its own, so advice about it ends with it.
const OWN_MAPPING_LEN: usize = 32 << 20;

/// Memory that a Python object owns. Only raw pointers touch it, because Python code may refer to it too.
pub(crate) struct Lent {
    start: *mut u8,
    len: usize,
}

// SAFETY: the memory belongs to no thread, and the constructors require that it outlives all uses.
unsafe impl Send for Lent {}

impl Lent {
    /// # Safety
    /// `len` bytes at `start` must stay valid during every use of the result.
    pub(crate) unsafe fn new(start: *mut u8, len: usize) -> Lent {
        Lent { start, len }
    }

    /// # Safety
    /// `buffer` must outlive every use of the result, and must be writable if the result is written to.
    pub(crate) unsafe fn of(buffer: &PyBuffer<u8>) -> PyResult<Lent> {
        if !buffer.is_c_contiguous() {
            return Err(PyTypeError::new_err("the buffer is not contiguous"));
        }
        Ok(Lent {
            start: buffer.buf_ptr().cast(),
            len: buffer.len_bytes(),
        })
    }

    /// The number of bytes that have not been read or written yet.
    pub(crate) fn remaining(&self) -> usize {
        self.len
    }

    /// Asks the kernel to back a large new allocation with huge pages, which saves a page fault for every 4 KiB.
    pub(crate) fn prefer_huge_pages(&self) {
        if self.len < OWN_MAPPING_LEN {
            return;
        }
        let skipped = self.start.addr().next_multiple_of(HUGE_PAGE_LEN) - self.start.addr();
        let len = (self.len - skipped) / HUGE_PAGE_LEN * HUGE_PAGE_LEN;
        let start = self.start.wrapping_add(skipped);
        // SAFETY: the range lies within the lent memory, and this advice does not change its contents.
        unsafe { libc::madvise(start.cast(), len, libc::MADV_HUGEPAGE) };
    }

    /// Splits off up to `most` bytes from the front.
    fn advance(&mut self, most: usize) -> (*mut u8, usize) {
        let start = self.start;
        let len = most.min(self.len);
        self.start = start.wrapping_add(len);
        self.len -= len;
        (start, len)
    }

    /// Writes as much of `data` as fits, and returns its length.
    pub(crate) fn put(&mut self, data: &[u8]) -> usize {
        let (start, len) = self.advance(data.len());
        // SAFETY: both ranges have `len` bytes, and `data` is not Python's memory.
        unsafe { start.copy_from_nonoverlapping(data.as_ptr(), len) };
        len
    }

    /// Writes up to `count` zeros, and returns their number.
    pub(crate) fn put_zeros(&mut self, count: u64) -> usize {
        let (start, len) = self.advance(usize::try_from(count).unwrap_or(usize::MAX));
        // SAFETY: the range lies within the lent memory.
        unsafe { start.write_bytes(0, len) };
        len
    }

    /// Reads up to `most` bytes.
    pub(crate) fn take(&mut self, most: usize) -> Bytes {
        let (start, len) = self.advance(most);
        if len == 0 {
            return Bytes::new();
        }
        let mut copy = Vec::<u8>::with_capacity(len);
        // SAFETY: the range lies within the lent memory, and the copy initializes `len` bytes of the new vector.
        unsafe {
            start.copy_to_nonoverlapping(copy.as_mut_ptr(), len);
            copy.set_len(len);
        }
        Bytes::from(copy)
    }
}
