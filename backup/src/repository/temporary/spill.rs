//! A map from hashes to short values that takes bounded memory: a small log-structured merge tree in temporary files.

use super::scratch::Scratch;
use quarry_common::error::Result;
use std::collections::HashMap;

const KEY_LEN: usize = 32;

type Key = [u8; KEY_LEN];

/// Entries kept in memory. Smaller maps never use a file.
const RECENT_MAX: usize = if cfg!(test) { 20 } else { 100_000 };

/// The number of tables of one level that are merged into one table of the next level.
const FAN_IN: usize = 8;

/// A lookup ends with one read of at most this many entries.
const BLOCK_ENTRIES: u64 = if cfg!(test) { 4 } else { 64 };

/// Keys of a table that are kept in memory to narrow a search.
const FENCES_MAX: u64 = if cfg!(test) { 16 } else { 32 << 10 };

/// Bytes per sequential read or write.
const BUFFER_LEN: usize = if cfg!(test) { 1 << 10 } else { 128 << 10 };

/// Maps 32-byte keys to `N`-byte values. If a key is inserted more than once, the greatest value wins.
///
/// After an error the map may have lost entries and must not be used.
pub(crate) struct SpillMap<const N: usize> {
    recent: HashMap<Key, [u8; N]>,
    recent_max: usize,
    /// In order of descending level.
    tables: Vec<Table<N>>,
}

impl<const N: usize> Default for SpillMap<N> {
    fn default() -> Self {
        SpillMap {
            recent: HashMap::new(),
            recent_max: RECENT_MAX,
            tables: Vec::new(),
        }
    }
}

impl<const N: usize> SpillMap<N> {
    /// A map that never uses a file, and so never fails.
    pub(crate) fn in_memory() -> Self {
        SpillMap {
            recent_max: usize::MAX,
            ..SpillMap::default()
        }
    }

    pub(crate) fn insert(&mut self, key: Key, value: [u8; N]) -> Result<()> {
        let known = self.recent.entry(key).or_insert(value);
        *known = value.max(*known);
        if self.recent.len() >= self.recent_max {
            self.flush()?;
            while let Some(first) = self.tables.len().checked_sub(FAN_IN)
                && self.tables[first].level == self.tables[first + FAN_IN - 1].level
            {
                self.merge_from(first)?;
            }
        }
        Ok(())
    }

    pub(crate) fn get(&self, key: &Key) -> Result<Option<[u8; N]>> {
        let mut found = self.recent.get(key).copied();
        for table in &self.tables {
            found = found.max(table.get(key)?);
        }
        Ok(found)
    }

    /// Merges all tables, so that a lookup needs only one search.
    pub(crate) fn compact(&mut self) -> Result<()> {
        if !self.tables.is_empty() {
            self.flush()?;
            self.recent = HashMap::new();
            self.merge_from(0)?;
        }
        Ok(())
    }

    /// Calls `visit` once for each key, in no particular order.
    pub(crate) fn for_each(
        &mut self,
        mut visit: impl FnMut(Key, [u8; N]) -> Result<()>,
    ) -> Result<()> {
        self.compact()?;
        let mut recent = self.recent.iter();
        recent.try_for_each(|(key, value)| visit(*key, *value))?;
        merge(&self.tables, visit)
    }

    fn flush(&mut self) -> Result<()> {
        let mut entries: Vec<_> = self.recent.drain().collect();
        entries.sort_unstable();
        let mut table = Table::new(0, entries.len() as u64);
        for (key, value) in entries {
            table.push(key, value)?;
        }
        self.tables.push(table);
        Ok(())
    }

    fn merge_from(&mut self, first: usize) -> Result<()> {
        let inputs = self.tables.split_off(first);
        let len_max = inputs.iter().map(|table| table.len).sum();
        let mut merged = Table::new(inputs[0].level + 1, len_max);
        merge(&inputs, |key, value| merged.push(key, value))?;
        self.tables.push(merged);
        Ok(())
    }

    /// Bytes of memory held.
    #[cfg(test)]
    pub(crate) fn resident(&self) -> usize {
        let tables = self.tables.iter();
        let tables =
            tables.map(|table| table.fences.capacity() * KEY_LEN + table.entries.resident());
        self.recent.capacity() * (KEY_LEN + N) + tables.sum::<usize>()
    }
}

/// Fixed-length entries in key order.
struct Table<const N: usize> {
    level: u32,
    entries: Scratch,
    len: u64,
    /// The key of every `stride`th entry.
    fences: Vec<Key>,
    stride: u64,
}

impl<const N: usize> Table<N> {
    const ENTRY_LEN: usize = KEY_LEN + N;

    fn new(level: u32, len_max: u64) -> Self {
        Table {
            level,
            entries: Scratch::new(BUFFER_LEN),
            len: 0,
            fences: Vec::new(),
            stride: len_max.div_ceil(FENCES_MAX).max(BLOCK_ENTRIES),
        }
    }

    fn push(&mut self, key: Key, value: [u8; N]) -> Result<()> {
        if self.len.is_multiple_of(self.stride) {
            self.fences.push(key);
        }
        self.len += 1;
        self.entries.append(&key)?;
        self.entries.append(&value)
    }

    fn read(&self, first: u64, count: u64) -> Result<Vec<u8>> {
        let offset = first * Self::ENTRY_LEN as u64;
        self.entries.read(offset, count as usize * Self::ENTRY_LEN)
    }

    fn get(&self, key: &Key) -> Result<Option<[u8; N]>> {
        let after = self.fences.partition_point(|fence| fence <= key) as u64;
        if after == 0 {
            return Ok(None);
        }
        let mut start = (after - 1) * self.stride;
        let mut end = self.len.min(after * self.stride);
        while end - start > BLOCK_ENTRIES {
            let middle = start.midpoint(end);
            if decode::<N>(&self.read(middle, 1)?).0 <= *key {
                start = middle
            } else {
                end = middle
            }
        }
        let block = self.read(start, end - start)?;
        let mut entries = block.chunks(Self::ENTRY_LEN);
        let found = entries.find(|entry| entry.starts_with(key));
        Ok(found.map(|entry| decode(entry).1))
    }
}

fn decode<const N: usize>(entry: &[u8]) -> (Key, [u8; N]) {
    let (mut key, mut value) = ([0; KEY_LEN], [0; N]);
    key.copy_from_slice(&entry[..KEY_LEN]);
    value.copy_from_slice(&entry[KEY_LEN..KEY_LEN + N]);
    (key, value)
}

/// Reads a table sequentially.
struct Cursor<'a, const N: usize> {
    table: &'a Table<N>,
    /// The first entry that is not in `buffer` yet.
    next: u64,
    buffer: Vec<u8>,
    offset: usize,
}

impl<const N: usize> Cursor<'_, N> {
    fn advance(&mut self) -> Result<Option<(Key, [u8; N])>> {
        if self.offset == self.buffer.len() {
            let count = (BUFFER_LEN / Table::<N>::ENTRY_LEN) as u64;
            let count = count.min(self.table.len - self.next);
            if count == 0 {
                return Ok(None);
            }
            self.buffer = self.table.read(self.next, count)?;
            self.next += count;
            self.offset = 0;
        }
        let entry = decode(&self.buffer[self.offset..]);
        self.offset += Table::<N>::ENTRY_LEN;
        Ok(Some(entry))
    }
}

/// Visits each key of `tables` once, in order, with its greatest value.
fn merge<const N: usize>(
    tables: &[Table<N>],
    mut visit: impl FnMut(Key, [u8; N]) -> Result<()>,
) -> Result<()> {
    let mut heads = Vec::new();
    for table in tables {
        let mut cursor = Cursor {
            table,
            next: 0,
            buffer: Vec::new(),
            offset: 0,
        };
        heads.push((cursor.advance()?, cursor));
    }
    while let Some((key, mut value)) = heads.iter().filter_map(|(head, _)| *head).min() {
        for (head, cursor) in &mut heads {
            if let Some((_, other)) = head.filter(|(other, _)| *other == key) {
                value = value.max(other);
                *head = cursor.advance()?;
            }
        }
        visit(key, value)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn key(number: u32) -> Key {
        blake3::hash(&number.to_le_bytes()).into()
    }

    #[test]
    fn agrees_with_a_map_in_memory_at_every_size() {
        for count in [0, 5, RECENT_MAX as u32, 170, 3_000] {
            let mut map = SpillMap::<1>::default();
            let mut model = BTreeMap::new();
            for number in 0..count {
                let (key, value) = (key(number * 7 % 1_001), [(number % 251) as u8]);
                map.insert(key, value).unwrap();
                let known = model.entry(key).or_insert(value);
                *known = value.max(*known);
            }
            // The second round sees the compacted map.
            for _ in 0..2 {
                for key in (0..1_100).map(key).chain([[0; 32], [255; 32]]) {
                    assert_eq!(map.get(&key).unwrap(), model.get(&key).copied());
                }
                let mut all = BTreeMap::new();
                let visited = map.for_each(|key, value| {
                    assert!(all.insert(key, value).is_none());
                    Ok(())
                });
                visited.unwrap();
                assert_eq!(all, model);
            }
        }
    }

    #[test]
    fn memory_grows_only_with_the_number_of_levels() {
        let table = 2 * BUFFER_LEN + 2 * FENCES_MAX as usize * KEY_LEN;
        let mut map = SpillMap::<16>::default();
        for number in 0..20_000 {
            map.insert(key(number), [1; 16]).unwrap();
            assert!(map.tables.len() < 4 * FAN_IN);
            assert!(map.resident() <= (map.tables.len() + 1) * table);
        }
        map.compact().unwrap();
        assert!(map.resident() <= table, "{}", map.resident());
    }
}
