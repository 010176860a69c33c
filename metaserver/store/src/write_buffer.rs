//! Merges the batches of consecutive log entries into one write.
//!
//! Three of the five records that a create writes are rewritten by the next create in the same directory and session,
//! and every entry rewrites the usage totals up to the root. Only the last value of each reaches the store.

use crate::key_map::KeyMap;
use crate::{Batch, Change, Family, Kv, KvRead, Visit};
use bytes::Bytes;
use quarry_common::Result;
use quarry_common::sync::lock;
use std::ops::Bound;
use std::sync::{Mutex, MutexGuard};

/// The limits on the changes and bytes that were added since the last write, not counting the last batch.
const CHANGES_MAX: usize = 16 << 10;
const LEN_MAX: usize = 4 << 20;

/// Batches that have not been written to `kv` yet. Reads see them. They are lost if the buffer is dropped.
pub struct WriteBuffer<'a> {
    kv: &'a dyn Kv,
    /// Only one thread uses the buffer. The mutex lets a scan write it out.
    pending: Mutex<Pending>,
}

#[derive(Default)]
struct Pending {
    values: KeyMap<Option<Bytes>>,
    changes: usize,
    len: usize,
}

impl Pending {
    fn add(&mut self, batch: Batch) {
        for Change { family, key, value } in batch.changes {
            self.changes += 1;
            self.len += key.len() + value.as_ref().map_or(0, Bytes::len);
            self.values.of_mut(family).insert(key, value);
        }
    }

    fn write_to(&mut self, kv: &dyn Kv) -> Result<()> {
        let mut changes = Vec::with_capacity(self.changes);
        for &family in Family::ALL {
            let first = changes.len();
            let values = self.values.of_mut(family).drain();
            changes.extend(values.map(|(key, value)| Change { family, key, value }));
            // Neighbouring keys share most of their path through a memtable.
            changes[first..].sort_unstable_by(|a, b| a.key.cmp(&b.key));
        }
        (self.changes, self.len) = (0, 0);
        kv.write(&Batch { changes })
    }
}

impl<'a> WriteBuffer<'a> {
    /// An empty buffer in front of `kv`.
    pub fn new(kv: &'a dyn Kv) -> WriteBuffer<'a> {
        let pending = Mutex::default();
        WriteBuffer { kv, pending }
    }

    fn pending(&self) -> MutexGuard<'_, Pending> {
        lock(&self.pending)
    }

    /// Adds a batch. It reaches the store whole, and not before the earlier ones.
    pub fn add(&self, batch: Batch) {
        self.pending().add(batch);
    }

    /// Whether the next batch should be passed to [`WriteBuffer::write`].
    pub fn is_full(&self) -> bool {
        let pending = self.pending();
        pending.changes >= CHANGES_MAX || pending.len >= LEN_MAX
    }

    /// Writes the buffered batches and `last` atomically.
    ///
    /// # Errors
    /// Those of the store. The buffer must not be used afterwards.
    pub fn write(&self, last: Batch) -> Result<()> {
        let mut pending = self.pending();
        if pending.changes == 0 {
            return self.kv.write(&last);
        }
        pending.add(last);
        pending.write_to(self.kv)
    }

    /// The store, with every change of `family`. The buffer is unordered, so it is written out if it has any.
    fn ordered(&self, family: Family) -> Result<&dyn Kv> {
        let mut pending = self.pending();
        if !pending.values.of(family).is_empty() {
            pending.write_to(self.kv)?;
        }
        Ok(self.kv)
    }
}

impl KvRead for WriteBuffer<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let buffered = self.pending().values.of(family).get(key).cloned();
        buffered.map_or_else(|| self.kv.get(family, key), Ok)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.ordered(family)?.scan(family, from, to, visit)
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        self.ordered(family)?.last_before(family, low, high)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Counted, first_key};

    fn batch(inode: u32, name: &'static str) -> Batch {
        let mut batch = Batch::new();
        batch.put(Family::Inodes, inode.to_be_bytes().to_vec(), name);
        batch.put(Family::Usage, "total", name);
        batch
    }

    #[test]
    fn only_the_last_value_of_a_key_is_written() {
        let kv = Counted::default();
        let buffer = WriteBuffer::new(&kv);
        (0..9).for_each(|inode| buffer.add(batch(inode, "early")));
        assert_eq!(
            buffer.get(Family::Usage, b"total").unwrap().unwrap(),
            "early"
        );
        assert_eq!(kv.get(Family::Usage, b"total").unwrap(), None);
        buffer.write(batch(9, "last")).unwrap();
        assert_eq!((kv.writes(), kv.changes()), (1, 11));
        assert_eq!(kv.get(Family::Usage, b"total").unwrap().unwrap(), "last");
    }

    #[test]
    fn a_scan_of_a_changed_family_writes_whole_batches() {
        let kv = Counted::default();
        let buffer = WriteBuffer::new(&kv);
        buffer.add(batch(1, "one"));
        assert_eq!(first_key(&buffer, Family::Extents, b"").unwrap(), None);
        assert_eq!(kv.writes(), 0);
        assert!(first_key(&buffer, Family::Inodes, b"").unwrap().is_some());
        assert_eq!((kv.writes(), kv.changes()), (1, 2));
    }

    #[test]
    fn many_or_long_changes_fill_the_buffer() {
        let kv = Counted::default();
        let buffer = WriteBuffer::new(&kv);
        (0..CHANGES_MAX as u32 / 2).for_each(|inode| buffer.add(batch(inode, "x")));
        assert!(buffer.is_full());
        buffer.write(Batch::new()).unwrap();
        assert!(!buffer.is_full());
        let mut long = Batch::new();
        long.put(Family::Xattrs, "long", vec![0; LEN_MAX]);
        buffer.add(long);
        assert!(buffer.is_full());
    }
}
