//! Orders the changes to the kernel's size of a file. This module performs no IO.
//!
//! A *limit* keeps the size at or below a value while the kernel fills the rest of a page with zeros. A *growth* is
//! about to raise it. Neither can wait for the other, because a growth needs the pages that a limit keeps locked. So a
//! limit cancels every growth beyond it, and that growth starts again from current attributes.

use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};

/// The limits and growths in progress.
#[derive(Debug, Default)]
pub struct Resizes(Mutex<BTreeMap<Key, Entry>>);

type Key = (InodeId, u64);

#[derive(Debug, Default)]
struct Entry {
    size: u64,
    is_limit: bool,
    is_sent: bool,
    is_cancelled: bool,
}

/// A limit or a growth, which ends when this is dropped.
#[derive(Debug)]
pub struct Resize {
    all: Arc<Resizes>,
    key: Key,
}

fn keys(inode: InodeId) -> RangeInclusive<Key> {
    (inode, 0)..=(inode, u64::MAX)
}

impl Resizes {
    /// Begins a limit.
    pub fn limit(self: &Arc<Self>, inode: InodeId, size: u64) -> Resize {
        self.begin(inode, size, true)
    }

    /// Begins a growth.
    pub fn growth(self: &Arc<Self>, inode: InodeId, size: u64) -> Resize {
        self.begin(inode, size, false)
    }

    fn begin(self: &Arc<Self>, inode: InodeId, size: u64, is_limit: bool) -> Resize {
        let mut new = Entry {
            size,
            is_limit,
            ..Entry::default()
        };
        let (mut entries, mut key) = (lock(&self.0), (inode, 0));
        for ((_, number), other) in entries.range_mut(keys(inode)) {
            other.is_cancelled |= is_limit && size < other.size;
            new.is_cancelled |= other.is_limit && other.size < size;
            key.1 = number + 1;
        }
        entries.insert(key, new);
        let all = self.clone();
        Resize { all, key }
    }

    fn largest(&self, inode: InodeId, counts: fn(&Entry) -> bool) -> u64 {
        let entries = lock(&self.0);
        let counted = entries
            .range(keys(inode))
            .filter(|(_, entry)| counts(entry));
        counted.map(|(_, entry)| entry.size).max().unwrap_or(0)
    }

    /// The size of the largest growth, or zero.
    pub fn largest_growth(&self, inode: InodeId) -> u64 {
        self.largest(inode, |entry| !entry.is_limit)
    }

    /// The size of the largest growth that is on its way to the kernel, or zero.
    pub fn largest_sent(&self, inode: InodeId) -> u64 {
        self.largest(inode, |entry| entry.is_sent)
    }
}

impl Resize {
    fn update<T>(&self, update: impl FnOnce(&mut Entry) -> T) -> T {
        let mut entries = lock(&self.all.0);
        update(entries.get_mut(&self.key).expect("only drop removes it"))
    }

    /// Records that a growth is about to be sent. Check [`Resize::is_cancelled`] after this call.
    pub fn mark_sent(&self) {
        self.update(|entry| entry.is_sent = true);
    }

    /// Whether a lower limit has overlapped this growth.
    pub fn is_cancelled(&self) -> bool {
        self.update(|entry| entry.is_cancelled)
    }
}

impl Drop for Resize {
    fn drop(&mut self) {
        lock(&self.all.0).remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_cancels_the_larger_growths_of_its_file_that_it_overlaps() {
        let (all, file) = (Arc::<Resizes>::default(), InodeId(7));
        let (earlier, equal) = (all.growth(file, 11), all.growth(file, 10));
        let limit = all.limit(file, 10);
        let (during, elsewhere) = (all.growth(file, 12), all.growth(InodeId(8), 99));
        drop(limit);
        let later = all.growth(file, 13);
        let cancelled = [&earlier, &equal, &during, &elsewhere, &later].map(Resize::is_cancelled);
        assert_eq!(cancelled, [true, false, true, false, false]);
        earlier.mark_sent();
        assert_eq!((all.largest_sent(file), all.largest_growth(file)), (11, 13));
    }
}
