//! Tracks recent lookups in order to save requests to the metaserver.

use super::deadlines;
use crate::state::listing::PAGE_ENTRIES;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::sync::Mutex;
use std::time::Instant;

/// Limit on tracked names, and on tracked directories: 1 MB.
const TRACKED_MAX: usize = 1 << 14;

/// Listing this many entries takes as long as one lookup.
const ENTRIES_PER_LOOKUP: u64 = 32;

/// The misses of a name that a complete listing answers. rsync looks a name up three times before it creates it.
const MISSES_MAX: u8 = 4;

/// Each listing that soon follows another doubles the lookups before the next, up to this many times.
const DOUBLINGS_MAX: u32 = 6;

/// The lookups in one directory.
#[derive(Debug, Default)]
struct Lookups {
    /// The number of lookups since the last listing.
    count: u64,
    /// The hash of the latest name.
    latest: u64,
    /// The time of the last listing, and the doublings that it left.
    listed: Option<(Instant, u32)>,
}

/// Statistics of recent lookups.
#[derive(Debug, Default)]
pub struct LookupStats {
    hasher: RandomState,
    /// The misses in complete listings, by the hash of the name.
    missed: Mutex<HashMap<u64, u8>>,
    lookups: Mutex<HashMap<InodeId, Lookups>>,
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
    pub fn should_list(&self, dir: InodeId, name: &[u8], entries: u64, now: Instant) -> bool {
        let mut dirs = lock(&self.lookups);
        if dirs.len() >= TRACKED_MAX {
            dirs.clear();
        }
        let lookups = dirs.entry(dir).or_default();
        let hash = self.hasher.hash_one(name);
        if std::mem::replace(&mut lookups.latest, hash) == hash {
            // Other clients keep changing this entry, so a listing would save nothing.
            return false;
        }
        lookups.count += 1;
        let recent = lookups
            .listed
            .filter(|(at, _)| now < *at + deadlines::RELISTING);
        let doublings = recent.map_or(0, |(_, doublings)| doublings);
        let count = lookups.count >> doublings;
        let should_list = count > 1
            && count * ENTRIES_PER_LOOKUP > entries
            && entries <= u64::from(PAGE_ENTRIES.1);
        if should_list {
            lookups.count = 0;
            lookups.listed = Some((now, (doublings + 1).min(DOUBLINGS_MAX)));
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
    fn a_directory_is_listed_once_lookups_have_cost_as_much_and_then_ever_less_often() {
        let (lookup_stats, now) = (LookupStats::default(), Instant::now());
        let singly = |dir, entries, now| {
            let is_single =
                |n: &u32| !lookup_stats.should_list(InodeId(dir), &n.to_le_bytes(), entries, now);
            (0..1_000).take_while(is_single).count()
        };
        assert_eq!([1; 4].map(|dir| singly(dir, 3, now)), [1, 3, 7, 15]);
        assert_eq!(singly(1, 3, now + deadlines::RELISTING), 1);
        assert_eq!([singly(2, 640, now), singly(3, 1 << 20, now)], [20, 1_000]);
    }

    #[test]
    fn lookups_of_one_name_never_cause_a_listing() {
        let (lookup_stats, now) = (LookupStats::default(), Instant::now());
        assert!((0..10).all(|_| !lookup_stats.should_list(InodeId::ROOT, b"a", 3, now)));
        assert!(lookup_stats.should_list(InodeId::ROOT, b"b", 3, now));
    }
}
