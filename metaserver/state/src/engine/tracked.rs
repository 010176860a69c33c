//! Finds out which delegated trees an operation enters, by watching what it reads.
//!
//! Every operation on an inode or a name first reads the inode or its directory. Watching there covers all operations,
//! including future ones, without a list of the inodes that each of them names.

use super::delegations::Table;
use super::sharding::footprint::ReadSet;
use bytes::Bytes;
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_metaserver_store::{Family, KvRead, Visit};
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};

/// A state that notes reads of delegated inodes and directories.
pub struct Tracked<S: ?Sized> {
    /// The state itself.
    pub inner: Box<S>,
    /// Collects all reads, while locks are to be derived from them.
    pub(crate) reads: Option<ReadSet>,
    /// The delegations to watch. Empty while nothing is tracked.
    tables: Vec<Arc<Table>>,
    entered: Mutex<BTreeSet<InodeId>>,
}

impl<S: ?Sized> Tracked<S> {
    /// Wraps a state, and tracks nothing yet.
    pub fn new(inner: Box<S>) -> Tracked<S> {
        Tracked {
            inner,
            reads: None,
            tables: Vec::new(),
            entered: Mutex::default(),
        }
    }

    /// Watches these delegations too, until [`Tracked::finish`].
    pub fn track(&mut self, table: Arc<Table>) {
        self.tables.push(table);
    }

    /// Stops tracking, and returns the roots of the trees that were entered.
    pub fn finish(&mut self) -> Vec<InodeId> {
        self.tables.clear();
        std::mem::take(&mut *self.entered()).into_iter().collect()
    }

    /// A directory is moved or removed, and all trees below it with it.
    pub fn handle_moved(&self, dir: InodeId) {
        for table in &self.tables {
            self.entered().extend(table.below(dir));
        }
    }

    fn entered(&self) -> MutexGuard<'_, BTreeSet<InodeId>> {
        lock(&self.entered)
    }

    fn note(&self, family: Family, key: &[u8]) {
        if let Some(reads) = &self.reads {
            reads.note(family, key);
        }
        for table in &self.tables {
            // The keys of both families start with an inode id.
            if matches!(family, Family::Inodes | Family::Dentries)
                && let Some(id) = key.first_chunk()
                && let Some(root) = table.root_of(InodeId(u64::from_be_bytes(*id)))
            {
                self.entered().insert(root);
            }
        }
    }
}

impl<S: KvRead + ?Sized> KvRead for Tracked<S> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.note(family, key);
        self.inner.get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.note(family, from);
        self.inner.scan(family, from, to, visit)
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        self.note(family, low);
        self.inner.last_before(family, low, high)
    }
}
