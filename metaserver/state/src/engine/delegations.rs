//! The record of a delegation, and the index of all delegations that each metaserver keeps in memory.

use super::txn::{Txn, load};
use crate::format::records::Record;
use quarry_common::ids::{InodeId, SessionId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::delegation::{Allowance, InodeRange};
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Family, KvRead, read_all};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The prefix of the records in `system`. The id of the root follows.
const PREFIX: &[u8] = b"delegation/";

/// The key prefix of each [`AdoptionRecord`] in `system`.
const ADOPTION_PREFIX: &[u8] = b"adoption/";

pub(crate) fn adoption_key(root: InodeId) -> Vec<u8> {
    [ADOPTION_PREFIX, &root.0.to_be_bytes()].concat()
}

pub(crate) fn key(root: InodeId) -> Vec<u8> {
    [PREFIX, &root.0.to_be_bytes()].concat()
}

/// `system`: a session's exclusive right to a directory tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelegationRecord {
    /// The holder.
    pub session: SessionId,
    /// When the root was created. No change in the tree is dated earlier.
    pub granted_at: Nanos,
    /// The directories from the root's parent up to `/`, or the adopted ones and all above them. Moving one of them
    /// recalls the delegation.
    pub above: Vec<InodeId>,
    /// The ids of all inodes below the root, ascending.
    pub ranges: Vec<InodeRange>,
    /// No id from this one on has been used.
    pub unused_from: InodeId,
}

impl Record for DelegationRecord {
    const WHAT: &'static str = "a delegation";
}

/// `system`: the further state of a delegation that has adopted directories.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptionRecord {
    /// The directories.
    pub dirs: Vec<InodeId>,
    /// The nearest directory with a quota, which is the same for all of them.
    pub quota: Option<InodeId>,
    /// The usage that is reserved until the delegation ends.
    pub reserved: Allowance,
    /// The part of it that no batch has used.
    pub left: Allowance,
}

impl Record for AdoptionRecord {
    const WHAT: &'static str = "the directories of a delegation";
}

/// Inode ids that belong to one delegation: its root, or one of its ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Span {
    ids: InodeRange,
    root: InodeId,
    session: SessionId,
}

/// All delegations. It is copied when it changes, so it consists of flat lists.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// Sorted by their first ids. They do not overlap.
    spans: Vec<Span>,
    /// Each directory above a delegated tree with the root of that tree, sorted.
    above: Vec<(InodeId, InodeId)>,
    /// Each adopted directory with the root of its delegation, sorted.
    adopted: Vec<(InodeId, InodeId)>,
    /// The root and the reservation of each delegation that adopts directories, sorted by root.
    reserved: Vec<(InodeId, Allowance)>,
}

/// The value of a key in a list that is sorted by keys.
fn value_of<T: Copy>(sorted: &[(InodeId, T)], key: InodeId) -> Option<T> {
    let at = sorted.binary_search_by_key(&key, |(key, _)| *key).ok()?;
    Some(sorted[at].1)
}

fn insert_sorted(sorted: &mut Vec<(InodeId, InodeId)>, pair: (InodeId, InodeId)) {
    if let Err(at) = sorted.binary_search(&pair) {
        sorted.insert(at, pair);
    }
}

impl Table {
    /// Reads all delegations.
    pub fn load(state: &dyn KvRead) -> Result<Table> {
        let records = read_all(state, Family::System, PREFIX, |key, value| {
            let root = key[PREFIX.len()..].try_into().map(u64::from_be_bytes);
            let root = root.map_err(|_| Error::malformed("invalid key of a delegation"))?;
            Ok((InodeId(root), DelegationRecord::from_bytes(value)?))
        })?;
        let mut table = Table::default();
        for (root, record) in records {
            table.insert(root, &record);
            let key = adoption_key(root);
            if let Some(adoption) = load::<AdoptionRecord>(state, Family::System, &key)? {
                table.reserve(root, adoption.reserved);
                for dir in adoption.dirs {
                    table.adopt(root, dir, &[]);
                }
            }
        }
        Ok(table)
    }

    /// Whether there are no delegations.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    fn span_of(&self, inode: InodeId) -> Option<&Span> {
        let after = self.spans.partition_point(|span| span.ids.first <= inode);
        let last = self.spans[..after].last();
        last.filter(|span| span.ids.contains(inode))
    }

    /// The root of the delegation that an inode belongs to, or will once it is committed.
    pub fn root_of(&self, inode: InodeId) -> Option<InodeId> {
        self.span_of(inode).map(|span| span.root)
    }

    /// The root of the delegation that has adopted a directory.
    pub fn adopter(&self, dir: InodeId) -> Option<InodeId> {
        value_of(&self.adopted, dir)
    }

    /// Whether any directory is adopted.
    pub(crate) fn has_adopted(&self) -> bool {
        !self.adopted.is_empty()
    }

    /// The number of directories in the table, which is the cost of copying it.
    pub(crate) fn directory_count(&self) -> usize {
        self.above.len()
    }

    /// The usage that a delegation has reserved. `None` unless it adopts directories.
    pub(crate) fn reserved_by(&self, root: InodeId) -> Option<Allowance> {
        value_of(&self.reserved, root)
    }

    /// The session that holds the delegation with this root.
    pub fn holder(&self, root: InodeId) -> Option<SessionId> {
        let span = self.span_of(root).filter(|span| span.root == root);
        span.map(|span| span.session)
    }

    /// The root and the holder of each delegation.
    pub fn roots(&self) -> impl Iterator<Item = (InodeId, SessionId)> {
        let roots = self.spans.iter().filter(|span| span.ids.first == span.root);
        roots.map(|span| (span.root, span.session))
    }

    /// The roots of a session's delegations.
    pub fn held_by(&self, session: SessionId) -> impl Iterator<Item = InodeId> {
        let held = self.roots().filter(move |(_, holder)| *holder == session);
        held.map(|(root, _)| root)
    }

    /// The roots of the delegations below a directory, at any depth.
    pub fn below(&self, dir: InodeId) -> impl Iterator<Item = InodeId> {
        let first = self.above.partition_point(|(above, _)| *above < dir);
        let pairs = self.above[first..].iter();
        (pairs.take_while(move |(above, _)| *above == dir)).map(|(_, root)| *root)
    }

    pub(crate) fn insert(&mut self, root: InodeId, record: &DelegationRecord) {
        let first = root;
        let count = 1;
        self.add_range(root, record.session, InodeRange { first, count });
        for range in &record.ranges {
            self.add_range(root, record.session, *range);
        }
        for dir in &record.above {
            insert_sorted(&mut self.above, (*dir, root));
        }
    }

    pub(crate) fn reserve(&mut self, root: InodeId, allowance: Allowance) {
        let at = self.reserved.partition_point(|(other, _)| *other < root);
        self.reserved.insert(at, (root, allowance));
    }

    pub(crate) fn adopt(&mut self, root: InodeId, dir: InodeId, path: &[InodeId]) {
        insert_sorted(&mut self.adopted, (dir, root));
        for above in path {
            insert_sorted(&mut self.above, (*above, root));
        }
    }

    pub(crate) fn add_range(&mut self, root: InodeId, session: SessionId, ids: InodeRange) {
        let at = (self.spans).partition_point(|span| span.ids.first < ids.first);
        self.spans.insert(at, Span { ids, root, session });
    }

    pub(crate) fn remove(&mut self, root: InodeId) {
        self.spans.retain(|span| span.root != root);
        self.above.retain(|(_, below)| *below != root);
        self.adopted.retain(|(_, adopter)| *adopter != root);
        self.reserved.retain(|(other, _)| *other != root);
    }
}

/// Carries the [`Table`] from one log entry to the next, so that an entry reads nothing to learn of delegations.
#[derive(Debug, Default)]
pub(crate) struct Cache {
    table: Arc<Table>,
    /// The last version of the state that the table describes.
    version: Option<Version>,
    /// Whether the table has changed since [`Cache::take_changed`].
    is_changed: bool,
}

impl Cache {
    /// The table of a state whose last command had this version.
    pub fn get(&mut self, state: &dyn KvRead, version: Version) -> Result<Arc<Table>> {
        if self.version != Some(version) {
            self.set(Arc::new(Table::load(state)?), version);
        }
        Ok(Arc::clone(&self.table))
    }

    /// Remembers the table after an entry.
    pub fn set(&mut self, table: Arc<Table>, version: Version) {
        self.is_changed |= !Arc::ptr_eq(&table, &self.table);
        (self.table, self.version) = (table, Some(version));
    }

    /// The table, if it has changed.
    pub fn changed(&self) -> Option<Arc<Table>> {
        self.is_changed.then(|| Arc::clone(&self.table))
    }

    /// Like [`Cache::changed`], and counts the table as unchanged from now on.
    pub fn take_changed(&mut self) -> Option<Arc<Table>> {
        let changed = self.changed();
        self.is_changed = false;
        changed
    }
}

/// Ends all delegations of a session.
pub(crate) fn end_all(txn: &mut Txn<'_>, session: SessionId) {
    let roots: Vec<InodeId> = txn.delegations.held_by(session).collect();
    for root in roots {
        end(txn, root);
    }
}

pub(crate) fn end(txn: &mut Txn<'_>, root: InodeId) {
    txn.delete(Family::System, key(root));
    if txn.delegations.reserved_by(root).is_some() {
        txn.delete(Family::System, adoption_key(root));
    }
    Arc::make_mut(&mut txn.delegations).remove(root);
}
