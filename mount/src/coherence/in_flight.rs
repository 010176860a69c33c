//! The operations that are in progress on each file. Each lasts as long as its ticket.

use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

type Entries<T> = Arc<Mutex<BTreeMap<(InodeId, u64), T>>>;

/// The operations of one kind.
#[derive(Debug)]
pub struct InFlight<T>(Entries<T>);

/// An operation, which ends when this is dropped.
#[derive(Debug)]
pub struct Ticket<T>(Entries<T>, (InodeId, u64));

impl<T> Default for InFlight<T> {
    fn default() -> Self {
        InFlight(Arc::default())
    }
}

impl<T> InFlight<T> {
    /// Adds an operation, after `meet` has seen it together with each other one on its file.
    pub fn begin(&self, inode: InodeId, mut new: T, meet: fn(&mut T, &mut T)) -> Ticket<T> {
        let (mut entries, mut key) = (lock(&self.0), (inode, 0));
        for ((_, number), other) in entries.range_mut(key..=(inode, u64::MAX)) {
            meet(&mut new, other);
            key.1 = number + 1;
        }
        entries.insert(key, new);
        Ticket(self.0.clone(), key)
    }

    /// Visits the operations on a file atomically, and collects the results.
    pub fn visit<R>(&self, inode: InodeId, mut visit: impl FnMut(&mut T) -> Option<R>) -> Vec<R> {
        let mut entries = lock(&self.0);
        let of_file = entries.range_mut((inode, 0)..=(inode, u64::MAX));
        of_file.filter_map(|(_, entry)| visit(entry)).collect()
    }

    /// Whether any operation on a file passes `test`.
    pub fn any(&self, inode: InodeId, test: impl Fn(&T) -> bool) -> bool {
        let passed = self.visit(inode, |entry| test(entry).then_some(()));
        !passed.is_empty()
    }
}

impl<T> Ticket<T> {
    /// Reads or changes the operation.
    pub fn update<R>(&self, update: impl FnOnce(&mut T) -> R) -> R {
        let mut entries = lock(&self.0);
        update(entries.get_mut(&self.1).expect("only drop removes it"))
    }
}

impl<T> Drop for Ticket<T> {
    fn drop(&mut self) {
        // The operation is dropped after the lock.
        let _ended = lock(&self.0).remove(&self.1);
    }
}
