//! Finds out which delegated trees an operation enters, by watching its reads.
//!
//! Every operation on an inode or a name first reads the inode or its directory. Watching there covers all operations,
//! including future ones, without a list of the inodes that each of them names.
//!
//! A file belongs to an adopted directory through the parent in its record. A mutation that only passes an adopted
//! directory on its way to the root does not enter it, because the holder changes nothing on which such a walk depends.

use super::delegations::Table;
use super::sharding::footprint::ReadSet;
use crate::format::records::{InodeRecord, Record};
use bytes::Bytes;
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_metaserver_store::{Family, KvRead, Visit};
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// The keys that the reads and commands of this process have looked up or scanned.
pub static KEYS_READ: AtomicU64 = AtomicU64::new(0);

/// A state that notes reads of delegated inodes and directories.
pub struct Tracked<S: ?Sized> {
    /// The state itself.
    pub inner: Box<S>,
    /// Collects all reads, while locks are to be derived from them.
    pub(crate) reads: Option<ReadSet>,
    /// The delegations to watch. Empty while nothing is tracked.
    tables: Vec<Arc<Table>>,
    entered: Mutex<BTreeSet<InodeId>>,
    /// The transaction that owns this state calls [`Tracked::note_inode`] itself.
    pub(crate) spares_ancestors: bool,
    /// The operation needs quota that the entered delegations have reserved.
    needs_quota: AtomicBool,
}

impl<S: ?Sized> Tracked<S> {
    /// Wraps a state, and tracks nothing yet.
    pub fn new(inner: Box<S>) -> Tracked<S> {
        Tracked {
            inner,
            reads: None,
            tables: Vec::new(),
            entered: Mutex::default(),
            spares_ancestors: false,
            needs_quota: AtomicBool::new(false),
        }
    }

    /// Watches these delegations too, until [`Tracked::finish`].
    pub fn track(&mut self, table: Arc<Table>) {
        self.tables.push(table);
    }

    /// Stops tracking, and returns the roots of the trees that were entered.
    pub fn finish(&mut self) -> Vec<InodeId> {
        self.tables.clear();
        *self.needs_quota.get_mut() = false;
        std::mem::take(&mut *self.entered()).into_iter().collect()
    }

    /// A directory is moved or removed, and all trees below it with it.
    pub fn handle_moved(&self, dir: InodeId) {
        for table in &self.tables {
            self.entered().extend(table.below(dir));
        }
    }

    /// The operation needs quota that the delegations below `dir` have reserved, or may have freed in their queues.
    pub(crate) fn handle_shortage(&self, dir: InodeId) {
        for root in self.tables.iter().flat_map(|table| table.below(dir)) {
            self.entered().insert(root);
            self.needs_quota.store(true, Ordering::Relaxed);
        }
    }

    /// Whether [`Tracked::handle_shortage`] has entered a delegation.
    pub(crate) fn needs_quota(&self) -> bool {
        self.needs_quota.load(Ordering::Relaxed)
    }

    /// Notes the use of an inode that may be an adopted directory, or a file in one.
    pub(crate) fn note_inode(&self, inode: InodeId, record: &InodeRecord) {
        let dir = if record.is_directory() { inode } else { record.parent };
        for root in self.tables.iter().filter_map(|table| table.adopter(dir)) {
            self.entered().insert(root);
        }
    }

    fn entered(&self) -> MutexGuard<'_, BTreeSet<InodeId>> {
        lock(&self.entered)
    }

    fn note(&self, family: Family, key: &[u8]) {
        KEYS_READ.fetch_add(1, Ordering::Relaxed);
        if let Some(reads) = &self.reads {
            reads.note(family, key);
        }
        for table in &self.tables {
            if matches!(family, Family::Inodes | Family::Dentries)
                && let Some(id) = leading_inode(key)
                && let Some(root) = (table.root_of(id))
                    .or_else(|| table.adopter(id).filter(|_| family == Family::Dentries))
            {
                self.entered().insert(root);
            }
        }
    }
}

/// The inode id with which the keys of inodes and dentries start.
fn leading_inode(key: &[u8]) -> Option<InodeId> {
    key.first_chunk().map(|id| InodeId(u64::from_be_bytes(*id)))
}

impl<S: KvRead + ?Sized> KvRead for Tracked<S> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.note(family, key);
        let value = self.inner.get(family, key)?;
        if family == Family::Inodes
            && !self.spares_ancestors
            && self.tables.iter().any(|table| table.has_adopted())
            && let Some((inode, value)) = leading_inode(key).zip(value.as_ref())
        {
            self.note_inode(inode, &InodeRecord::from_bytes(value)?);
        }
        Ok(value)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.note(family, from);
        let mut count = 0;
        let scanned = self.inner.scan(family, from, to, &mut |key, value| {
            count += 1;
            visit(key, value)
        });
        KEYS_READ.fetch_add(count, Ordering::Relaxed);
        scanned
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
