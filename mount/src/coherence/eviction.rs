//! Inode cache eviction.
//!
//! The kernel keeps every inode until the machine is short of memory, and the mount must keep state
//! for each. Above a limit, the mount asks the kernel to evict some (Linux 6.18). It picks them
//! with the clock algorithm, which spares recently opened files.

use crate::restart::store::Record;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::atomic::Ordering;

/// Sweeps that a file survives after it was opened. Evicting it would also discard its pages.
const ROUNDS_IF_OPENED: u8 = 4;

/// Limit on the entries that one sweep visits, because it blocks all requests.
const PASSED_MAX: usize = 1 << 16;

/// Holds a value for each inode that the kernel has cached, and picks inodes to evict.
#[derive(Debug)]
pub struct InodeCache<K, T> {
    /// Boxed, because inodes arrive in ascending order, which leaves the tree's nodes half empty.
    entries: BTreeMap<K, Box<Entry<T>>>,
    /// Inodes that the kernel was asked to evict and that were not opened since.
    requested: BTreeSet<K>,
    /// Where the next sweep of `entries` starts.
    hand: Bound<K>,
    /// Where the next sweep of `requested` starts.
    second_hand: Bound<K>,
}

#[derive(Debug)]
struct Entry<T> {
    value: T,
    /// The inode's record, whose counter is the FUSE lookup count.
    record: Record,
    /// The number of sweeps that this entry still survives.
    rounds: u8,
}

impl<K, T> Default for InodeCache<K, T> {
    fn default() -> Self {
        InodeCache {
            entries: BTreeMap::new(),
            requested: BTreeSet::new(),
            hand: Bound::Unbounded,
            second_hand: Bound::Unbounded,
        }
    }
}

impl<K: Copy + Ord, T> InodeCache<K, T> {
    /// Increments an inode's lookup count and returns its value, inserting `new` on the first
    /// lookup.
    pub fn add_lookups(&mut self, key: K, count: u64, new: impl FnOnce() -> (T, Record)) -> &mut T {
        let entry = self.entries.entry(key).or_insert_with(|| {
            let (value, record) = new();
            Box::new(Entry {
                value,
                record,
                rounds: 0,
            })
        });
        entry.record.counter().fetch_add(count, Ordering::Relaxed);
        &mut entry.value
    }

    /// Decrements an inode's lookup count and removes the entry at zero.
    pub fn forget(&mut self, key: &K, lookups: u64) {
        self.forget_unless(key, lookups, |_| false);
    }

    /// Like [`InodeCache::forget`], but keeps an entry that `is_needed`. Returns whether the count is zero.
    pub fn forget_unless(
        &mut self,
        key: &K,
        lookups: u64,
        is_needed: impl FnOnce(&mut T) -> bool,
    ) -> bool {
        let Some(entry) = self.entries.get_mut(key) else {
            return true;
        };
        let count = entry
            .record
            .counter()
            .load(Ordering::Relaxed)
            .saturating_sub(lookups);
        entry.record.counter().store(count, Ordering::Relaxed);
        if count == 0 && !is_needed(&mut entry.value) {
            self.requested.remove(key);
            self.entries.remove(key);
        }
        count == 0
    }

    /// The value of an inode.
    pub fn get(&self, key: &K) -> Option<&T> {
        self.entries.get(key).map(|entry| &entry.value)
    }

    /// The value of an inode, mutably.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut T> {
        self.entries.get_mut(key).map(|entry| &mut entry.value)
    }

    /// All cached inodes.
    pub fn iter(&self) -> impl Iterator<Item = (K, &T)> {
        self.entries.iter().map(|(key, entry)| (*key, &entry.value))
    }

    /// Records that a file was opened, so that others are evicted before it.
    pub fn handle_opened(&mut self, key: &K) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.rounds = ROUNDS_IF_OPENED;
            self.requested.remove(key);
        }
    }

    /// Picks the next inodes to evict so that `most` remain.
    ///
    /// The kernel keeps inodes that are in use, and directories that have a cached dentry, even a
    /// negative one. These do not count towards the limit, or they would push out everything else.
    /// Their eviction is requested again, one for each new candidate.
    pub fn eviction_candidates(&mut self, most: usize) -> Vec<K> {
        let new = self.sweep((self.entries.len() - self.requested.len()).saturating_sub(most));
        let again = self.requested.range((self.second_hand, Bound::Unbounded));
        let mut found: Vec<K> = again.take(new.len()).copied().collect();
        if found.len() < new.len() {
            self.second_hand = Bound::Unbounded;
        } else if let Some(last) = found.last() {
            self.second_hand = Bound::Excluded(*last);
        }
        self.requested.extend(&new);
        found.extend(new);
        found
    }

    /// Advances the clock hand until it has found `wanted` inodes that are not yet requested.
    fn sweep(&mut self, wanted: usize) -> Vec<K> {
        let mut found = Vec::new();
        let next = self.entries.range_mut((self.hand, Bound::Unbounded));
        for (passed, (key, entry)) in next.enumerate() {
            if found.len() == wanted || passed == PASSED_MAX {
                self.hand = Bound::Included(*key);
                return found;
            }
            match entry.rounds.checked_sub(1) {
                Some(rounds) => entry.rounds = rounds,
                None if self.requested.contains(key) => {}
                None => found.push(*key),
            }
        }
        self.hand = Bound::Unbounded;
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restart::store::any_record;

    #[test]
    fn what_is_in_use_keeps_nothing_else_and_what_was_opened_goes_last() {
        let mut all = InodeCache::default();
        for key in 0..6 {
            all.add_lookups(key, 1, || ((), any_record()));
        }
        all.handle_opened(&1);
        assert!(all.eviction_candidates(6).is_empty());
        assert_eq!(all.eviction_candidates(4), [0, 2]);
        // The kernel keeps 0.
        all.forget(&2, 1);
        assert!(
            all.eviction_candidates(4).is_empty(),
            "nothing goes in its place"
        );
        assert_eq!(all.eviction_candidates(0), [0, 3, 4, 5]);
        for _ in 1..ROUNDS_IF_OPENED {
            assert!(all.eviction_candidates(0).is_empty());
        }
        assert_eq!(all.eviction_candidates(0), [0, 1]);
    }

    #[test]
    fn directories_go_after_their_files_however_long_a_listing_is() {
        let (mut all, most) = (InodeCache::default(), 100);
        // Every tenth inode is the directory of the nine that follow.
        for key in 0..100_000 {
            all.add_lookups(key, 1, || ((), any_record()));
            for requested in all.eviction_candidates(most) {
                if requested % 10 != 0 || all.get(&(requested + 9)).is_none() {
                    all.forget(&requested, 1);
                }
            }
        }
        assert!(all.iter().count() < 2 * most);
    }
}
