//! The length and checksum of the start of a file.

use crate::file::source::{BoxedSource, Piece};
use crc_fast::{CrcParams, checksum_combine_with_params, checksum_with_params};
use quarry_common::error::Result;

/// Up to this length, checksumming zeros is faster than computing their effect.
const SHORT_HOLE_LEN: u64 = 1 << 20;

/// CRC-64/NVME, continued from the checksum `crc`. The functions that take an algorithm's name would be compiled again
/// in this crate, and run at a fraction of the speed in a debug build.
fn params_after(crc: u64) -> CrcParams {
    let polynomial = 0xad93_d235_94c9_3659;
    let check = 0xae8b_1486_0a79_9888;
    CrcParams::new("CRC-64/NVME", 64, polynomial, !crc, true, u64::MAX, check)
}

pub(super) fn hash(bytes: &[u8]) -> u64 {
    checksum_with_params(params_after(0), bytes)
}

/// The first `len` bytes of a file. The checksum is the same whether zeros are data or holes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Prefix {
    pub len: u64,
    pub crc: u64,
}

impl Prefix {
    pub(super) fn add_data(&mut self, bytes: &[u8]) {
        self.crc = checksum_with_params(params_after(self.crc), bytes);
        self.len += bytes.len() as u64;
    }

    pub(super) fn add_zeros(&mut self, len: u64) {
        if len > SHORT_HOLE_LEN {
            self.crc = !checksum_combine_with_params(params_after(0), !self.crc, 0, len);
            self.len += len;
        } else if len > 0 {
            self.add_data(&vec![0; len as usize]);
        }
    }
}

/// Reads a source up to exact offsets, and checksums what it returns.
#[derive(Default)]
pub(super) struct Scanner {
    pub read: Prefix,
    /// The remainder of a piece that was split.
    rest: Option<Piece>,
}

impl Scanner {
    /// For a source that starts after `read`.
    pub(super) fn after(read: Prefix) -> Scanner {
        Scanner { read, rest: None }
    }

    /// Returns up to `data_max` bytes of data, or up to `zeros_max` zeros.
    pub(super) async fn next(
        &mut self,
        source: &mut BoxedSource<'_>,
        data_max: u64,
        zeros_max: u64,
    ) -> Result<Option<Piece>> {
        let mut piece = match self.rest.take() {
            None => source.next().await?,
            rest => rest,
        };
        match &mut piece {
            Some(Piece::Data(bytes)) => {
                if bytes.len() as u64 > data_max {
                    self.rest = Some(Piece::Data(bytes.split_off(data_max as usize)));
                }
                self.read.add_data(bytes);
            }
            Some(Piece::Zeros(len)) => {
                if *len > zeros_max {
                    self.rest = Some(Piece::Zeros(*len - zeros_max));
                    *len = zeros_max;
                }
                self.read.add_zeros(*len);
            }
            None => {}
        }
        Ok(piece)
    }

    /// Reads to the end of `expected`, and returns whether the source starts with it.
    pub(super) async fn verify(
        &mut self,
        source: &mut BoxedSource<'_>,
        expected: Prefix,
    ) -> Result<bool> {
        while self.read.len < expected.len {
            let left = expected.len - self.read.len;
            if self.next(source, left, left).await?.is_none() {
                break;
            }
        }
        Ok(self.read == expected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::source::ReaderSource;

    #[test]
    fn the_checksum_is_the_standard_one() {
        assert_eq!(hash(b"123456789"), params_after(0).check);
    }

    #[test]
    fn a_hole_has_the_checksum_of_its_zeros() {
        for len in [0, 1, SHORT_HOLE_LEN, SHORT_HOLE_LEN + 1] {
            let mut prefix = Prefix::default();
            prefix.add_data(b"a");
            prefix.add_zeros(len);
            prefix.add_data(b"z");
            let all = [b"a", &vec![0; len as usize][..], b"z"].concat();
            assert_eq!((prefix.len, prefix.crc), (len + 2, hash(&all)));
        }
    }

    #[tokio::test]
    async fn a_prefix_can_end_inside_data_or_a_hole() {
        let all = [vec![1; 1 << 17], vec![0; 1 << 18], vec![2; 9]].concat();
        let mut source = BoxedSource::new(ReaderSource::new(&all[..]));
        let mut scanner = Scanner::default();
        for (len, damage) in [(5, 0), (9, 1), (200_000, 0), (all.len(), 0)] {
            let (len, crc) = (len as u64, hash(&all[..len]) ^ damage);
            let matches = scanner.verify(&mut source, Prefix { len, crc }).await;
            assert_eq!(matches.unwrap(), damage == 0);
        }
    }
}
