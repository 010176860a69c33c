//! Content-defined chunking (FastCDC). Blob boundaries depend on the data, so an edit moves only the boundaries next to
//! it.

use crate::format::keys::Secret;
use std::sync::Arc;

/// The minimum length of a blob, except for the last one of a file.
const LEN_MIN: usize = 256 << 10;

/// Cuts are rare before this length and frequent after it.
const LEN_USUAL: usize = 1 << 20;

/// The maximum length of a blob.
const LEN_MAX: usize = 4 << 20;

/// A boundary follows a byte where these bits of the rolling hash are zero. The top bits depend on the most input
/// bytes.
const MASK_STRICT: u64 = !0 << (64 - 22);
const MASK_LOOSE: u64 = !0 << (64 - 18);

const _: () = assert!(LEN_MAX <= crate::format::pack::BLOB_LEN_MAX as usize);

/// The table of the rolling gear hash, specific to one repository.
#[derive(Clone)]
pub struct GearTable(Arc<[u64; 256]>);

impl GearTable {
    /// Derives the table from `secret`. Different secrets give different boundaries.
    pub fn new(secret: &Secret) -> GearTable {
        let mut random = blake3::Hasher::new_keyed(secret).finalize_xof();
        let mut number = || {
            let mut bytes = [0; 8];
            random.fill(&mut bytes);
            u64::from_le_bytes(bytes)
        };
        GearTable(Arc::new(std::array::from_fn(|_| number())))
    }
}

/// Finds the blob boundaries in one byte stream.
pub struct Chunker {
    table: GearTable,
    hash: u64,
    /// Bytes since the last boundary.
    len: usize,
}

impl Chunker {
    /// Creates a chunker at the start of a stream.
    pub fn new(table: GearTable) -> Chunker {
        Chunker {
            table,
            hash: 0,
            len: 0,
        }
    }

    /// Scans `bytes` and returns the offset of the next boundary, if it lies within them. The caller must pass the
    /// bytes after the boundary again.
    pub fn cut(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut at = bytes.len().min(LEN_MIN.saturating_sub(self.len));
        self.len += at;
        for (until, mask) in [(LEN_USUAL, MASK_STRICT), (LEN_MAX, MASK_LOOSE)] {
            let end = bytes.len().min(at + until.saturating_sub(self.len));
            let seen = self.scan(&bytes[at..end], mask);
            let passed = seen.unwrap_or(end - at);
            at += passed;
            self.len += passed;
            if seen.is_some() {
                self.reset();
                return Some(at);
            }
        }
        if self.len < LEN_MAX {
            return None;
        }
        self.reset();
        Some(at)
    }

    /// Starts a new blob, for example after a hole.
    pub fn reset(&mut self) {
        self.hash = 0;
        self.len = 0;
    }

    fn scan(&mut self, bytes: &[u8], mask: u64) -> Option<usize> {
        let mut hash = self.hash;
        for (at, byte) in bytes.iter().enumerate() {
            hash = (hash << 1).wrapping_add(self.table.0[usize::from(*byte)]);
            if hash & mask == 0 {
                return Some(at + 1);
            }
        }
        self.hash = hash;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::SmallRng;
    use rand::{Rng, RngExt, SeedableRng};
    use std::collections::HashSet;

    /// Splits `bytes` into blobs, feeding the chunker in pieces.
    fn blobs(secret: u8, bytes: &[u8], pieces: u64) -> Vec<Vec<u8>> {
        let mut chunker = Chunker::new(GearTable::new(&[secret; 32]));
        let mut random = SmallRng::seed_from_u64(pieces);
        let mut rest = bytes;
        let (mut all, mut blob) = (Vec::new(), Vec::new());
        while !rest.is_empty() {
            let (piece, after) = rest.split_at(random.random_range(1..=rest.len().min(900_000)));
            rest = match chunker.cut(piece) {
                Some(end) => {
                    blob.extend_from_slice(&piece[..end]);
                    all.push(std::mem::take(&mut blob));
                    &rest[end..]
                }
                None => {
                    blob.extend_from_slice(piece);
                    after
                }
            };
        }
        all.push(blob);
        all
    }

    #[test]
    fn cuts_depend_on_bytes_alone_and_a_change_moves_few() {
        let mut bytes = vec![0; 64 << 20];
        SmallRng::seed_from_u64(1).fill_bytes(&mut bytes);
        let before = blobs(0, &bytes, 1);
        assert!(before == blobs(0, &bytes, 2));
        assert!(before != blobs(1, &bytes, 1));
        assert!((40..90).contains(&before.len()), "{}", before.len());
        assert!(before.concat() == bytes);
        let lens = before[..before.len() - 1].iter().map(Vec::len);
        assert!(lens.clone().all(|len| (LEN_MIN..=LEN_MAX).contains(&len)));
        bytes.splice(30_000_000..30_000_000, *b"some bytes more");
        let known: HashSet<_> = before.into_iter().collect();
        let after = blobs(0, &bytes, 3);
        let new = after.iter().filter(|blob| !known.contains(*blob));
        assert!(new.count() <= 2);
        // Data without natural boundaries is cut at the maximum length.
        assert_eq!(blobs(0, &[0; 9 << 20], 4)[0].len(), LEN_MAX);
    }
}
