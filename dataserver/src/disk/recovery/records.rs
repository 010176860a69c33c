//! Scans a segment's bytes for records.

use crate::disk::directory::health::is_bad_sector;
use crate::disk::format::layout::SECTOR_LEN;
use crate::disk::format::name::ChunkName;
use crate::disk::format::segment_format::RecordHead;
use quarry_common::checksum::Crc;

/// Fills `bytes` from offset `at` using `read`. Retries a failed part sector by sector, and fills bad sectors with
/// zeros. Returns the number of bad sectors.
pub fn read_with_gaps(
    bytes: &mut [u8],
    at: u64,
    read: impl Fn(&mut [u8], u64) -> std::io::Result<()>,
) -> std::io::Result<usize> {
    let mut lacking = 0;
    for (part, part_at) in bytes.chunks_mut(PART_LEN).zip((at..).step_by(PART_LEN)) {
        match read(part, part_at) {
            Err(error) if is_bad_sector(&error) => {}
            whole => {
                whole?;
                continue;
            }
        }
        for (sector, at) in part
            .chunks_mut(SECTOR_LEN)
            .zip((part_at..).step_by(SECTOR_LEN))
        {
            match read(sector, at) {
                Err(error) if is_bad_sector(&error) => {
                    sector.fill(0);
                    lacking += 1;
                }
                whole => whole?,
            }
        }
    }
    Ok(lacking)
}

/// A segment is read in parts of this length.
const PART_LEN: usize = 1 << 20;

const _: () = assert!(PART_LEN.is_multiple_of(SECTOR_LEN));

/// A record that was found in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    pub head: RecordHead,
    /// Whether the data has the head's CRC.
    pub verifies: bool,
}

impl Found {
    pub fn name(&self) -> ChunkName {
        ChunkName {
            pool: self.head.pool,
            chunk: self.head.chunk,
        }
    }
}

/// Finds the records in `bytes`, the part of a segment that starts with the batch at offset `from`.
///
/// Records that fail verification after the last intact one are treated as a torn write, which was never
/// acknowledged, and are omitted. Earlier ones may have been acknowledged, and are returned as damaged.
pub fn scan(bytes: &[u8], nonce: u64, from: u64) -> Vec<Found> {
    let mut found: Vec<Found> = Vec::new();
    let mut at = 0;
    while at + RecordHead::LEN <= bytes.len() {
        match RecordHead::decode(&bytes[at..], nonce, from + at as u64) {
            Some(head) => {
                let data_at = at + RecordHead::LEN;
                let data = bytes.get(data_at..data_at + head.len as usize);
                found.push(Found {
                    head,
                    verifies: data.is_some_and(|data| Crc::of(data) == head.crc),
                });
                at += head.record_len();
            }
            // Batch padding or a damaged head. Keep searching for the next head.
            None => at += RecordHead::ALIGN,
        }
    }
    found.truncate(
        found
            .iter()
            .rposition(|record| record.verifies)
            .map_or(0, |last| last + 1),
    );
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::format::segment_format::BATCHES_AT;
    use quarry_common::ids::{ChunkId, PoolId};

    const NONCE: u64 = 0x1234_5678_9abc_def0;

    /// Builds batches as the segment writer does. Also returns the end offset of each record.
    fn segment(batches: &[&[usize]]) -> (Vec<u8>, Vec<usize>) {
        let (mut bytes, mut ends) = (Vec::new(), Vec::new());
        for batch in batches {
            for len in *batch {
                let data = vec![bytes.len() as u8 | 1; *len];
                let head = RecordHead {
                    pool: PoolId(1),
                    nonce: NONCE,
                    chunk: ChunkId(ends.len() as u64),
                    at: (BATCHES_AT as usize + bytes.len()) as u32,
                    len: *len as u32,
                    crc: Crc::of(&data),
                };
                bytes.extend_from_slice(&head.encode());
                bytes.extend_from_slice(&data);
                ends.push(bytes.len());
                bytes.resize(bytes.len().next_multiple_of(RecordHead::ALIGN), 0);
            }
            bytes.resize(bytes.len().next_multiple_of(SECTOR_LEN), 0);
        }
        (bytes, ends)
    }

    fn found(bytes: &[u8]) -> Vec<(u64, bool)> {
        scan(bytes, NONCE, BATCHES_AT)
            .iter()
            .map(|found| (found.head.chunk.0, found.verifies))
            .collect()
    }

    #[test]
    fn a_segment_truncated_at_any_byte_keeps_earlier_records() {
        let (bytes, ends) = segment(&[&[100, 5], &[4096], &[1, 70, 3]]);
        for cut in 0..bytes.len() {
            let whole: Vec<_> = (0..ends.len() as u64)
                .zip(&ends)
                .filter(|(_, end)| **end <= cut)
                .map(|(chunk, _)| (chunk, true))
                .collect();
            assert_eq!(found(&bytes[..cut]), whole, "cut at {cut}");
            let mut zeroed = bytes.clone();
            zeroed[cut..].fill(0);
            assert_eq!(found(&zeroed), whole, "zeros from {cut}");
        }
    }

    #[test]
    fn a_flipped_bit_damages_at_most_one_record() {
        let (bytes, ends) = segment(&[&[100, 5], &[200], &[1, 70, 3]]);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let records = found(&flipped);
            let wrong: Vec<_> = (0..ends.len() as u64)
                .filter(|chunk| !records.contains(&(*chunk, true)))
                .collect();
            assert!(wrong.len() <= 1, "bit {bit} damaged {wrong:?}");
            assert!(scan(&flipped, NONCE, BATCHES_AT).iter().all(|found| {
                let data_at = found.head.at as usize - BATCHES_AT as usize + RecordHead::LEN;
                !found.verifies
                    || flipped[data_at..data_at + found.head.len as usize]
                        == bytes[data_at..data_at + found.head.len as usize]
            }));
        }
    }

    #[test]
    fn a_bad_sector_loses_only_the_records_in_it() {
        let (bytes, ends) = segment(&[&[100, 5], &[60_000], &[4000; 700], &[1, 70, 3]]);
        let at_sector = 3 * PART_LEN / 2 / SECTOR_LEN;
        let bad = at_sector * SECTOR_LEN..(at_sector + 1) * SECTOR_LEN;
        let read = |part: &mut [u8], at: u64| {
            let at = (at - BATCHES_AT) as usize;
            let end = at + part.len();
            // Fill the buffer even on failure, to check that the caller discards it.
            part.copy_from_slice(&bytes[at..end]);
            if at < bad.end && bad.start < end {
                Err(rustix::io::Errno::IO.into())
            } else {
                Ok(())
            }
        };
        let mut left = vec![7; bytes.len()];
        assert_eq!(read_with_gaps(&mut left, BATCHES_AT, read).unwrap(), 1);
        let mut expected = bytes.clone();
        expected[bad.clone()].fill(0);
        assert!(left == expected);
        let whole = found(&left)
            .iter()
            .filter(|(_, verifies)| *verifies)
            .count();
        assert!((ends.len() - 3..ends.len()).contains(&whole));
        let other = |_: &mut [u8], _| Err(std::io::ErrorKind::NotFound.into());
        assert!(read_with_gaps(&mut left, BATCHES_AT, other).is_err());
    }

    #[test]
    fn records_with_a_wrong_nonce_or_offset_are_ignored() {
        let (mut bytes, _) = segment(&[&[100], &[100]]);
        assert_eq!(scan(&bytes, NONCE ^ 1, BATCHES_AT), []);
        // The second batch copied over the first: right nonce, wrong place.
        bytes.copy_within(SECTOR_LEN.., 0);
        assert_eq!(found(&bytes), [(1, true)]);
    }
}
