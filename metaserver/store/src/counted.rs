//! An in-memory store that counts its point reads and writes, for tests of what reaches the store.

use bytes::Bytes;
use quarry_common::Result;
use quarry_metaserver_store::{Batch, Family, Kv, KvRead, Memory, Visit};
use std::ops::{Bound, Deref};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Default)]
struct Counts {
    gets: AtomicUsize,
    writes: AtomicUsize,
    changes: AtomicUsize,
}

/// The store, or one of its views.
#[derive(Default)]
pub(crate) struct Counting<S> {
    store: S,
    counts: Arc<Counts>,
}

pub(crate) type Counted = Counting<Box<Memory>>;

impl Counted {
    /// The point reads so far, including those through views.
    pub(crate) fn gets(&self) -> usize {
        self.counts.gets.load(Ordering::Relaxed)
    }

    /// The batches that were written.
    pub(crate) fn writes(&self) -> usize {
        self.counts.writes.load(Ordering::Relaxed)
    }

    /// The changes in those batches.
    pub(crate) fn changes(&self) -> usize {
        self.counts.changes.load(Ordering::Relaxed)
    }
}

impl<S> KvRead for Counting<S>
where
    S: Deref + Send + Sync,
    S::Target: KvRead,
{
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.counts.gets.fetch_add(1, Ordering::Relaxed);
        self.store.get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.store.scan(family, from, to, visit)
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        self.store.last_before(family, low, high)
    }
}

impl Kv for Counted {
    fn view(&self) -> Box<dyn KvRead> {
        Box::new(Counting {
            store: self.store.view(),
            counts: Arc::clone(&self.counts),
        })
    }

    fn write(&self, batch: &Batch) -> Result<()> {
        self.counts.writes.fetch_add(1, Ordering::Relaxed);
        let changes = batch.changes.len();
        self.counts.changes.fetch_add(changes, Ordering::Relaxed);
        self.store.write(batch)
    }

    fn flush(&self) -> Result<()> {
        self.store.flush()
    }

    fn export(&self, to: &Path) -> Result<()> {
        self.store.export(to)
    }

    fn import(&self, from: &Path) -> Result<()> {
        self.store.import(from)
    }

    fn open_copy(&self, from: &Path) -> Result<Box<dyn KvRead>> {
        self.store.open_copy(from)
    }

    fn len_on_disk(&self) -> u64 {
        self.store.len_on_disk()
    }
}
