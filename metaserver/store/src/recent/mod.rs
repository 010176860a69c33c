//! A write-through cache of recently written and read records, shared by the state machine and all readers.
//!
//! Commands and requests mostly read the same few records: the directory being filled, the usage totals above it, the
//! session and some counters. Without the cache, searching RocksDB's memtables for them took a fifth of all time.
//!
//! Every read goes through a *revision*: a numbered view of the store, which is replaced after each write. The cache
//! takes over a batch and its revision under one lock, so the two never disagree. It holds only the newest value of a
//! key, with the revision from which that is valid. A reader of an older revision asks its own view instead.

mod records;
#[cfg(test)]
mod tests;

use crate::{Batch, Family, Kv, KvRead, Visit};
use bytes::Bytes;
use quarry_common::Result;
use quarry_common::sync::{read_lock, write_lock};
use records::Records;
use std::ops::Bound;
use std::path::Path;
use std::sync::{Arc, RwLock, RwLockReadGuard};

/// A store with a cache of its recent reads and writes. Code that writes to the underlying store directly must call
/// [`Recent::forget`].
pub struct Recent {
    kv: Arc<dyn Kv>,
    cache: Arc<Cache>,
}

/// The state between two writes.
struct Revision {
    number: u64,
    view: Box<dyn KvRead>,
}

struct Cache(RwLock<Current>);

/// The newest revision, and some of its records.
struct Current {
    revision: Arc<Revision>,
    records: Records,
}

impl Cache {
    fn current(&self) -> RwLockReadGuard<'_, Current> {
        read_lock(&self.0)
    }

    fn revision(&self) -> Arc<Revision> {
        Arc::clone(&self.current().revision)
    }

    /// Reads a record that was not found in the cache, and caches it if `revision` is still the newest.
    fn load(&self, revision: &Revision, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let value = revision.view.get(family, key)?;
        // Readers do not queue up behind each other just to fill the cache.
        if records::is_cached(family)
            && let Ok(mut current) = self.0.try_write()
            && current.revision.number == revision.number
        {
            let evicted = current.records.evict_if_full();
            let key = Bytes::copy_from_slice(key);
            current
                .records
                .set(family, key, value.clone(), revision.number);
            drop(current);
            drop(evicted);
        }
        Ok(value)
    }

    /// Makes `view` the newest revision. It differs from the previous one by `batch`, or by anything if there is none.
    fn advance(&self, view: Box<dyn KvRead>, batch: Option<&Batch>) {
        let mut current = write_lock(&self.0);
        let number = current.revision.number + 1;
        let previous =
            std::mem::replace(&mut current.revision, Arc::new(Revision { number, view }));
        let evicted = match batch {
            Some(batch) => current.records.set_all(batch, number),
            None => current.records.clear(),
        };
        // Freeing these takes longer than everything under the lock.
        drop(current);
        drop((previous, evicted));
    }
}

impl Recent {
    /// Puts an empty cache in front of `kv`.
    pub fn new(kv: Arc<dyn Kv>) -> Recent {
        let revision = Arc::new(Revision {
            number: 0,
            view: kv.view(),
        });
        let records = Records::default();
        let cache = Arc::new(Cache(RwLock::new(Current { revision, records })));
        Recent { kv, cache }
    }

    /// Writes a batch and caches it, like [`Kv::write`].
    ///
    /// # Errors
    /// Those of the store, after which the cache is empty.
    pub fn write(&mut self, batch: Batch) -> Result<()> {
        <Recent as Kv>::write(self, &batch)
    }

    /// Empties the cache, after the underlying store was changed directly.
    pub fn forget(&mut self) {
        self.cache.advance(self.kv.view(), None);
    }
}

impl KvRead for Recent {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let revision = {
            let current = self.cache.current();
            match current.records.get(family, key, current.revision.number) {
                Some(value) => return Ok(value),
                None => Arc::clone(&current.revision),
            }
        };
        self.cache.load(&revision, family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.cache.revision().view.scan(family, from, to, visit)
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        self.cache.revision().view.last_before(family, low, high)
    }
}

impl Kv for Recent {
    fn view(&self) -> Box<dyn KvRead> {
        Box::new(View {
            revision: self.cache.revision(),
            cache: Arc::clone(&self.cache),
        })
    }

    fn write(&self, batch: &Batch) -> Result<()> {
        let written = self.kv.write(batch);
        let known = written.is_ok().then_some(batch);
        self.cache.advance(self.kv.view(), known);
        written
    }

    fn flush(&self) -> Result<()> {
        self.kv.flush()
    }

    fn export(&self, to: &Path) -> Result<()> {
        self.kv.export(to)
    }

    fn import(&self, from: &Path) -> Result<()> {
        let imported = self.kv.import(from);
        self.cache.advance(self.kv.view(), None);
        imported
    }

    fn open_copy(&self, from: &Path) -> Result<Box<dyn KvRead>> {
        self.kv.open_copy(from)
    }

    fn len_on_disk(&self) -> u64 {
        self.kv.len_on_disk()
    }
}

/// A reader of one revision.
struct View {
    revision: Arc<Revision>,
    cache: Arc<Cache>,
}

impl KvRead for View {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let number = self.revision.number;
        let cached = self.cache.current().records.get(family, key, number);
        cached.map_or_else(|| self.cache.load(&self.revision, family, key), Ok)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.revision.view.scan(family, from, to, visit)
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        self.revision.view.last_before(family, low, high)
    }
}
