//! The numbers by which the kernel knows what is in the past.

use crate::coherence::eviction::InodeCache;
use fuser::INodeNo;
use quarry_common::ids::{InodeId, Version};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// An inode in the snapshot of that version; in none (0), the `.snapshot` of a directory.
pub type SnapshotKey = (Version, InodeId);

/// All these numbers have this bit. An inode of the present has it after 140 trillion others of its slot.
const MARK: u64 = 1 << 47;

/// What is in the past, by the numbers by which the kernel knows it.
///
/// A number follows from the place: programs tell files apart by it, some for longer than the kernel remembers it.
pub struct SnapshotInodeTable<T>(Mutex<InodeCache<INodeNo, Entry<T>>>);

struct Entry<T> {
    place: SnapshotKey,
    value: T,
}

impl<T> Default for SnapshotInodeTable<T> {
    fn default() -> SnapshotInodeTable<T> {
        SnapshotInodeTable(Mutex::default())
    }
}

/// The number of a place, unless another place has it already, which nobody will live to see.
pub fn usual(place: SnapshotKey) -> INodeNo {
    let mut hasher = DefaultHasher::new();
    place.hash(&mut hasher);
    // Some programs do not expect the highest bit.
    INodeNo(hasher.finish() >> 1 | MARK)
}

impl<T: Clone> SnapshotInodeTable<T> {
    fn known(&self) -> MutexGuard<'_, InodeCache<INodeNo, Entry<T>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The kernel is told of a thing at a place, and will forget it as often: returns its number.
    pub fn add_lookup(&self, place: SnapshotKey, value: T) -> INodeNo {
        let mut known = self.known();
        let mut number = usual(place);
        while known.get(&number).is_some_and(|other| other.place != place) {
            number = INodeNo((number.0 + 1) | MARK);
        }
        known.add_lookup(number, Entry { place, value });
        number
    }

    /// Whether a number is one of these.
    pub fn contains(&self, number: INodeNo) -> bool {
        number.0 & MARK != 0 && self.known().get(&number).is_some()
    }

    /// What has a number; `None` for inodes of the present.
    pub fn get(&self, number: INodeNo) -> Option<T> {
        if number.0 & MARK == 0 {
            return None;
        }
        let known = self.known();
        known.get(&number).map(|known| known.value.clone())
    }

    /// The kernel forgets so many lookups of a number.
    pub fn forget(&self, number: INodeNo, lookups: u64) {
        if number.0 & MARK != 0 {
            self.known().forget(&number, lookups);
        }
    }

    /// As [`InodeCache::eviction_candidates`].
    pub fn eviction_candidates(&self, most: usize) -> Vec<INodeNo> {
        self.known().eviction_candidates(most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLACE: SnapshotKey = (Version(1_700_000_000_000_000), InodeId(77));

    #[test]
    fn a_number_stands_for_one_place_until_it_was_forgotten_as_often_as_it_was_told() {
        let numbers = SnapshotInodeTable::default();
        let number = numbers.add_lookup(PLACE, "a");
        assert_eq!(numbers.add_lookup(PLACE, "a"), number);
        let older = numbers.add_lookup((Version(1), PLACE.1), "b");
        assert!(older != number && number != INodeNo(77));
        assert_eq!(numbers.get(number), Some("a"));
        assert_eq!(numbers.get(older), Some("b"));
        assert_eq!(numbers.get(INodeNo(77)), None, "the present");
        numbers.forget(number, 1);
        assert_eq!(numbers.get(number), Some("a"));
        numbers.forget(number, 1);
        assert_eq!(numbers.get(number), None);
        assert_eq!(numbers.add_lookup(PLACE, "a"), number, "the same again");
    }

    #[test]
    fn two_places_never_share_a_number() {
        let numbers = SnapshotInodeTable::default();
        let other = Entry {
            place: (Version(5), InodeId(5)),
            value: "other",
        };
        numbers.known().add_lookup(usual(PLACE), other);
        let number = numbers.add_lookup(PLACE, "a");
        assert_eq!(numbers.get(number), Some("a"));
        assert_eq!(numbers.get(usual(PLACE)), Some("other"));
        assert_eq!(numbers.add_lookup(PLACE, "a"), number);
    }
}
