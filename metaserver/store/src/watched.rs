//! A store that reports every failed read, so that damage is handled in one place whichever request meets it.

use crate::{Batch, Family, Kv, KvRead, Visit};
use bytes::Bytes;
use quarry_common::{Error, Result};
use std::ops::{Bound, Deref};
use std::path::Path;
use std::sync::Arc;

/// Receives the error of a failed read, and returns the error that the reader gets.
pub type OnReadError = Arc<dyn Fn(Error) -> Error + Send + Sync>;

/// A store, or a view of one, whose failed reads pass through a callback.
pub struct Watched<S> {
    store: S,
    on_error: OnReadError,
}

impl<K: Kv> Watched<Box<K>> {
    /// Watches the reads of `store` and of its views.
    pub fn new(store: K, on_error: OnReadError) -> Self {
        let store = Box::new(store);
        Watched { store, on_error }
    }
}

impl<S> KvRead for Watched<S>
where
    S: Deref + Send + Sync,
    S::Target: KvRead,
{
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.store.get(family, key).map_err(&*self.on_error)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        let scanned = self.store.scan(family, from, to, visit);
        scanned.map_err(&*self.on_error)
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        let found = self.store.last_before(family, low, high);
        found.map_err(&*self.on_error)
    }
}

impl<K: Kv> Kv for Watched<Box<K>> {
    fn view(&self) -> Box<dyn KvRead> {
        Box::new(Watched {
            store: self.store.view(),
            on_error: Arc::clone(&self.on_error),
        })
    }

    fn write(&self, batch: &Batch) -> Result<()> {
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
