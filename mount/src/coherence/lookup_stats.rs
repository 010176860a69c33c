//! Tracks recent lookups in order to save requests to the metaserver.

use crate::state::listing::PAGE_ENTRIES;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::sync::Mutex;

/// Limit on tracked names, and on tracked directories: 500 KB.
const TRACKED_MAX: usize = 1 << 14;

/// Listing this many entries takes as long as one lookup.
const ENTRIES_PER_LOOKUP: u64 = 32;

/// The misses of a name that a complete listing answers. rsync looks a name up three times before it creates it.
const MISSES_MAX: u8 = 4;

/// Statistics of recent lookups.
#[derive(Debug, Default)]
pub struct LookupStats {
    hasher: RandomState,
    /// The misses in complete listings, by the hash of the name.
    missed: Mutex<HashMap<u64, u8>>,
    /// Lookups per directory since it was last listed, and the hash of the latest name.
    lookups: Mutex<HashMap<InodeId, (u64, u64)>>,
}

impl LookupStats {
    /// Records a missing name and returns whether this is one of its first misses. A hash collision
    /// costs one extra request.
    pub fn is_new(&self, parent: InodeId, name: &[u8]) -> bool {
        let mut missed = lock(&self.missed);
        if missed.len() >= TRACKED_MAX {
            missed.clear();
        }
        let key = self.hasher.hash_one((parent, name));
        let misses = missed.entry(key).or_default();
        *misses = misses.saturating_add(1);
        *misses <= MISSES_MAX
    }

    /// Records a lookup in a directory of `entries` entries. Returns whether lookups have become so
    /// frequent that listing the directory is cheaper.
    pub fn should_list(&self, dir: InodeId, name: &[u8], entries: u64) -> bool {
        let mut dirs = lock(&self.lookups);
        if dirs.len() >= TRACKED_MAX {
            dirs.clear();
        }
        let (lookups, latest) = dirs.entry(dir).or_default();
        let hash = self.hasher.hash_one(name);
        if std::mem::replace(latest, hash) == hash {
            // Other clients keep changing this entry, so a listing would save nothing.
            return false;
        }
        *lookups += 1;
        let should_list = *lookups > 1
            && *lookups * ENTRIES_PER_LOOKUP > entries
            && entries <= u64::from(PAGE_ENTRIES.1);
        if should_list {
            *lookups = 0;
        }
        should_list
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_new_at_first_and_again_after_many_others() {
        let lookup_stats = LookupStats::default();
        let is_new = |name: &str| lookup_stats.is_new(InodeId::ROOT, name.as_bytes());
        assert!((0..MISSES_MAX).all(|_| is_new("a")));
        assert!(!is_new("a") && is_new("b"));
        assert!(lookup_stats.is_new(InodeId(7), b"a"));
        for number in 0..TRACKED_MAX {
            is_new(&number.to_string());
        }
        assert!(is_new("a"));
    }

    #[test]
    fn all_names_are_asked_for_when_as_much_was_spent_on_single_ones() {
        let lookup_stats = LookupStats::default();
        let singly = |dir, entries| {
            (0_u32..)
                .take_while(|n| !lookup_stats.should_list(dir, &n.to_le_bytes(), entries))
                .count()
        };
        assert_eq!([singly(InodeId(1), 3), singly(InodeId(1), 3)], [1, 1]);
        assert_eq!(singly(InodeId(2), 640), 20);
        assert!((0_u32..1_000).all(|n| !lookup_stats.should_list(
            InodeId(3),
            &n.to_le_bytes(),
            1 << 20
        )));
    }

    #[test]
    fn lookups_of_one_name_never_cause_a_listing() {
        let lookup_stats = LookupStats::default();
        assert!((0..10).all(|_| !lookup_stats.should_list(InodeId::ROOT, b"a", 3)));
        assert!(lookup_stats.should_list(InodeId::ROOT, b"b", 3));
    }
}
