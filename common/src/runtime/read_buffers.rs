//! A pool of buffers for file reads. Faulting in fresh memory is three times slower than reading from the
//! page cache.

use crate::limits::{BLOCK_LEN, FRAME_LEN_MAX};
use crate::sync::lock;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

/// A buffer holds a frame of any alignment.
const BUFFER_LEN: usize = FRAME_LEN_MAX + BLOCK_LEN;

/// Buffers start at a page boundary. glibc places large allocations 16 bytes after one, and AMD processors then copy
/// from the page cache at a fraction of their speed.
const ALIGNMENT: usize = 4_096;

/// Enough idle buffers for a reader's frames in flight and in progress. Further ones are freed.
const BUFFERS_KEPT: usize = 40;

/// A pool of buffers.
#[derive(Default)]
pub struct ReadBuffers(Mutex<Vec<Vec<u8>>>);

/// A buffer of a pool, to which it returns when it is dropped.
pub struct ReadBuffer {
    bytes: Vec<u8>,
    used: Range<usize>,
    pool: Arc<ReadBuffers>,
}

impl ReadBuffers {
    fn kept(&self) -> MutexGuard<'_, Vec<Vec<u8>>> {
        lock(&self.0)
    }

    /// Takes a buffer of `len` bytes with arbitrary contents. One longer than a frame is newly allocated.
    pub fn take(pool: &Arc<ReadBuffers>, len: usize) -> ReadBuffer {
        let kept = if len > BUFFER_LEN { None } else { pool.kept().pop() };
        let bytes = kept.unwrap_or_else(|| vec![0; len.max(BUFFER_LEN) + ALIGNMENT]);
        let address = bytes.as_ptr().addr();
        let start = address.next_multiple_of(ALIGNMENT) - address;
        ReadBuffer {
            bytes,
            used: start..start + len,
            pool: Arc::clone(pool),
        }
    }

    /// Frees the idle buffers.
    pub fn clear(&self) {
        self.kept().clear();
    }
}

impl ReadBuffer {
    /// The bytes to read into.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.used.clone()]
    }
}

impl AsRef<[u8]> for ReadBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[self.used.clone()]
    }
}

impl Drop for ReadBuffer {
    fn drop(&mut self) {
        let mut kept = self.pool.kept();
        if self.bytes.len() == BUFFER_LEN + ALIGNMENT && kept.len() < BUFFERS_KEPT {
            kept.push(std::mem::take(&mut self.bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_aligned_and_only_those_of_the_usual_length_are_kept() {
        let pool = Arc::new(ReadBuffers::default());
        for (len, kept) in [(BUFFER_LEN + 1, 0), (1, 1), (BUFFER_LEN, 1)] {
            let mut buffer = ReadBuffers::take(&pool, len);
            assert_eq!(buffer.bytes_mut().len(), len);
            assert_eq!(buffer.as_ref().as_ptr().addr() % ALIGNMENT, 0);
            drop(buffer);
            assert_eq!(pool.kept().len(), kept);
        }
    }
}
