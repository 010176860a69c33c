//! Reads many small chunks in one pass over their segments.

use super::reading;
use crate::disk::Disk;
use crate::disk::format::entry::Entry;
use crate::disk::format::name::ChunkName;
use crate::disk::format::segment_format::{RecordHead, SegmentId};
use quarry_common::checksum::Crc;
use quarry_common::wire::data::batch::StoredChunk;
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::num::NonZeroU64;
use std::ops::Range;

/// Records at most this far apart are prefetched with one request. Files that are read together were usually written
/// together, and transferring the gap costs less than another request.
const GAP_LEN_MAX: u64 = 32 << 10;

/// A record to read.
struct Located {
    /// The record's position in the request.
    slot: usize,
    name: ChunkName,
    segment: SegmentId,
    at: u32,
    len: u32,
    crc: Crc,
}

impl Located {
    fn bytes(&self) -> Range<u64> {
        let start = u64::from(self.at);
        start..start + RecordHead::LEN as u64 + u64::from(self.len)
    }
}

impl Disk {
    /// Reads the chunks that are segment records of the given lengths. Any other chunk, and one that fails for any
    /// reason, is `None`: [`Disk::read`] handles those. The reader verifies the data. Blocks.
    pub(crate) fn read_small_batch(&self, wanted: &[(ChunkName, u32)]) -> Vec<Option<StoredChunk>> {
        self.0.shared.note_io();
        let locate =
            |(slot, (name, len)): (usize, &(ChunkName, u32))| self.locate(slot, *name, *len);
        let mut records: Vec<Located> = wanted.iter().enumerate().filter_map(locate).collect();
        records.sort_unstable_by_key(|record| (record.segment, record.at));
        // Start all device reads before waiting for the first.
        let mut segments = Vec::new();
        for records in records.chunk_by(|a, b| a.segment == b.segment) {
            let Ok(file) = File::open(self.0.shared.segment_path(records[0].segment)) else {
                continue;
            };
            if wanted.len() > 1 {
                for run in runs(records.iter().map(Located::bytes)) {
                    let len = NonZeroU64::new(run.end - run.start);
                    let _hint = fadvise(&file, run.start, len, Advice::WillNeed);
                }
            }
            segments.push((file, records));
        }
        let mut found = vec![None; wanted.len()];
        for (file, records) in segments {
            for record in records {
                let crc = record.crc;
                let data = reading::read_record(&file, record.name, record.len, crc, record.at);
                found[record.slot] = data.ok().map(|data| StoredChunk { crc, data });
            }
        }
        found
    }

    fn locate(&self, slot: usize, name: ChunkName, wanted_len: u32) -> Option<Located> {
        let shared = &self.0.shared;
        // While a chunk is open, its index entry may be outdated.
        if shared.is_bad(name) || shared.open_chunks.get(name).is_some() {
            return None;
        }
        match shared.index.get(name).ok()?? {
            Entry::Small {
                len,
                crc,
                segment,
                at,
            } if len == wanted_len => Some(Located {
                slot,
                name,
                segment,
                at,
                len,
                crc,
            }),
            Entry::Small { .. } | Entry::File { .. } => None,
        }
    }
}

/// Joins ascending ranges that lie close together.
fn runs(ranges: impl Iterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    let mut runs: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match runs.last_mut() {
            Some(run) if range.start <= run.end + GAP_LEN_MAX => run.end = run.end.max(range.end),
            _ => runs.push(range),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_neighbouring_records_share_a_prefetch() {
        let near = 20 + GAP_LEN_MAX..30 + GAP_LEN_MAX;
        let far = near.end + GAP_LEN_MAX + 1..near.end + GAP_LEN_MAX + 9;
        let ranges = [0..10, 0..10, 10..20, near.clone(), far.clone()];
        assert_eq!(runs(ranges.into_iter()), [0..near.end, far]);
    }
}
