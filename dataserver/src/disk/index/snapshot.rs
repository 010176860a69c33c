//! The queries with which a scrub compares a segment with the index.

use super::keys::{SMALL, key, parse_key, position_key};
use super::{Index, SegmentState};
use crate::disk::format::entry::Entry;
use crate::disk::format::name::ChunkName;
use crate::disk::format::segment_format::SegmentId;
use quarry_common::Result;
use rocksdb::{Direction, IteratorMode, ReadOptions};

/// The index as of one moment.
pub struct IndexSnapshot<'a> {
    index: &'a Index,
    snapshot: rocksdb::Snapshot<'a>,
}

impl IndexSnapshot<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let found = self.snapshot.get(key);
        found.map_err(|error| self.index.refused(error))
    }

    /// The state of a segment.
    pub fn segment(&self, segment: SegmentId) -> Result<Option<SegmentState>> {
        let decode = |bytes: Vec<u8>| {
            let state = SegmentState::decode(&bytes);
            state.ok_or_else(|| self.index.damaged("malformed segment state"))
        };
        self.get(&position_key(segment))?.map(decode).transpose()
    }

    /// The entry of a chunk that is in a segment.
    pub fn small(&self, name: ChunkName) -> Result<Option<Entry>> {
        let decode =
            |bytes: Vec<u8>| Entry::decode(&bytes).map_err(|error| self.index.damaged(error));
        self.get(&key(SMALL, name))?.map(decode).transpose()
    }
}

impl Index {
    /// The index as it is now.
    pub fn snapshot(&self) -> IndexSnapshot<'_> {
        IndexSnapshot {
            index: self,
            snapshot: self.db.snapshot(),
        }
    }

    /// The entries that point into a segment, ordered by offset. Reads the entries of all small chunks.
    pub fn records_in(&self, wanted: SegmentId) -> Result<Vec<(ChunkName, Entry)>> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let from = IteratorMode::From(&[SMALL], Direction::Forward);
        let mut records = Vec::new();
        for item in self.db.iterator_opt(from, options) {
            let (key, value) = item.map_err(|error| self.refused(error))?;
            if key.first() != Some(&SMALL) {
                break;
            }
            let entry = Entry::decode(&value).map_err(|error| self.damaged(error))?;
            if let Entry::Small { segment, at, .. } = entry
                && segment == wanted
            {
                let name = parse_key(&key).ok_or_else(|| self.damaged("malformed key"))?;
                records.push((at, (name, entry)));
            }
        }
        records.sort_by_key(|(at, _)| *at);
        Ok(records.into_iter().map(|(_, record)| record).collect())
    }
}
