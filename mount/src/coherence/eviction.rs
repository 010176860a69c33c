//! What the kernel remembers, in bounded room.
//!
//! It keeps every inode that it was told of until the machine is short of memory, and so must we. When there are too many it is
//! asked to forget some (Linux 6.18), chosen as by the clock algorithm: a hand goes round, and passes over files that were opened.

use crate::state::MountState;
use fuser::Notifier;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// Rounds of the hand that a file outlasts after it was opened: its pages would go with it.
const ROUNDS_IF_OPENED: u8 = 4;

/// The hand passes so many at a time, while all requests wait.
const PASSED_MAX: usize = 1 << 16;

/// How often they are counted. A listing brings some tens of thousands meanwhile.
const COUNT_EVERY: Duration = Duration::from_millis(100);

/// Of snapshots such a part as many are remembered as of the present.
const SNAPSHOT_DIVISOR: usize = 4;

/// Something for each inode that the kernel remembers.
#[derive(Debug)]
pub struct InodeCache<K, T> {
    /// Boxed: inodes come in ascending order, which leaves the nodes of the tree half empty.
    entries: BTreeMap<K, Box<Entry<T>>>,
    /// Those that the kernel was asked to forget, and that were not opened since.
    requested: BTreeSet<K>,
    /// Where the hand goes on.
    hand: Bound<K>,
    /// Where it goes on among those that were asked for.
    second_hand: Bound<K>,
}

#[derive(Debug)]
struct Entry<T> {
    value: T,
    /// How often the kernel was told of it, less what it has forgotten.
    lookups: u64,
    /// How often the hand passes over it.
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
    /// The kernel is told of an inode, and will forget it as often. Returns what is kept for it: `new` the first time.
    pub fn add_lookup(&mut self, key: K, new: T) -> &mut T {
        let new = || {
            Box::new(Entry {
                value: new,
                lookups: 0,
                rounds: 0,
            })
        };
        let entry = self.entries.entry(key).or_insert_with(new);
        entry.lookups += 1;
        &mut entry.value
    }

    /// The kernel forgets so many lookups.
    pub fn forget(&mut self, key: &K, lookups: u64) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.lookups = entry.lookups.saturating_sub(lookups);
            if entry.lookups == 0 {
                self.requested.remove(key);
                self.entries.remove(key);
            }
        }
    }

    /// What is kept for an inode.
    pub fn get(&self, key: &K) -> Option<&T> {
        self.entries.get(key).map(|entry| &entry.value)
    }

    /// The same, to be changed.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut T> {
        self.entries.get_mut(key).map(|entry| &mut entry.value)
    }

    /// All inodes.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.entries.keys()
    }

    /// A file is opened: others are forgotten before it.
    pub fn handle_opened(&mut self, key: &K) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.rounds = ROUNDS_IF_OPENED;
            self.requested.remove(key);
        }
    }

    /// The next that are to be forgotten so that `most` are left. The kernel keeps those that are in use, and directories in which it
    /// remembers a name, also one that is not there. These do not count, or all others would go for them: it is asked again, for as many
    /// as there are new ones.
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

    /// Moves the hand until it has found so many that the kernel was not asked for.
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

/// Has the kernel forget inodes whenever it remembers more than `most`; ends if it can not.
pub async fn evict_inodes(state: Arc<MountState>, notifier: Notifier, most: usize) {
    loop {
        sleep(COUNT_EVERY).await;
        let mut eviction_candidates = state.inodes.eviction_candidates(most);
        eviction_candidates.extend(
            state
                .snapshots
                .inodes
                .eviction_candidates(most / SNAPSHOT_DIVISOR),
        );
        if eviction_candidates.is_empty() {
            continue;
        }
        let notifier = notifier.clone();
        let pruned = spawn_blocking(move || notifier.prune(&eviction_candidates)).await;
        if let Err(error) = pruned.unwrap_or_else(|error| Err(error.into())) {
            return tracing::info!(
                "this kernel cannot evict inodes on request, only under memory pressure: {error}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_in_use_keeps_nothing_else_and_what_was_opened_goes_last() {
        let mut all = InodeCache::default();
        for key in 0..6 {
            all.add_lookup(key, ());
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
        // Each tenth is a directory, of the nine that follow.
        for key in 0..100_000 {
            all.add_lookup(key, ());
            for requested in all.eviction_candidates(most) {
                if requested % 10 != 0 || all.get(&(requested + 9)).is_none() {
                    all.forget(&requested, 1);
                }
            }
        }
        assert!(all.keys().count() < 2 * most);
    }
}
