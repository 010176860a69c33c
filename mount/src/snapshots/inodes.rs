//! Assigns kernel inode numbers to inodes in snapshots.

use crate::coherence::eviction::InodeCache;
use crate::restart::store::Record;
use fuser::INodeNo;
use quarry_common::ids::{InodeId, Version};
use quarry_common::sync::lock;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Mutex;

/// A snapshot's version and an inode in it. Version 0 stands for the directory's `.snapshot`.
pub type SnapshotKey = (Version, InodeId);

/// The bit set in all snapshot inode numbers. A live inode id has it only after 140 trillion others
/// in its slot.
pub const MARK: u64 = 1 << 47;

/// The snapshot inodes that the kernel has cached, by kernel number.
///
/// A number is derived from the key, because programs identify files by it, some for longer than
/// the kernel caches the inode.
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

/// The number for a key, barring an extremely unlikely collision.
pub fn usual(place: SnapshotKey) -> INodeNo {
    let mut hasher = DefaultHasher::new();
    place.hash(&mut hasher);
    // Some programs cannot handle the highest bit.
    INodeNo(hasher.finish() >> 1 | MARK)
}

impl<T: Clone> SnapshotInodeTable<T> {
    /// Increments an inode's lookup count, inserting `value` on the first lookup. Returns its
    /// number.
    pub fn add_lookup(
        &self,
        place: SnapshotKey,
        value: T,
        record: impl FnOnce(INodeNo, &T) -> Record,
    ) -> INodeNo {
        let mut known = lock(&self.0);
        let mut number = usual(place);
        while known.get(&number).is_some_and(|other| other.place != place) {
            number = INodeNo((number.0 + 1) | MARK);
        }
        known.add_lookups(number, 1, || {
            let record = record(number, &value);
            (Entry { place, value }, record)
        });
        number
    }

    /// Adds an inode under the number that an earlier process gave it.
    pub fn inherit(
        &self,
        number: INodeNo,
        lookups: u64,
        place: SnapshotKey,
        value: T,
        record: Record,
    ) {
        lock(&self.0).add_lookups(number, lookups, || (Entry { place, value }, record));
    }

    /// Whether a number belongs to a snapshot inode.
    pub fn contains(&self, number: INodeNo) -> bool {
        number.0 & MARK != 0 && lock(&self.0).get(&number).is_some()
    }

    /// The value for a number, or `None` for a live inode.
    pub fn get(&self, number: INodeNo) -> Option<T> {
        if number.0 & MARK == 0 {
            return None;
        }
        let known = lock(&self.0);
        known.get(&number).map(|known| known.value.clone())
    }

    /// Decrements an inode's lookup count.
    pub fn forget(&self, number: INodeNo, lookups: u64) {
        if number.0 & MARK != 0 {
            lock(&self.0).forget(&number, lookups);
        }
    }

    /// See [`InodeCache::eviction_candidates`].
    pub fn eviction_candidates(&self, most: usize) -> Vec<INodeNo> {
        lock(&self.0).eviction_candidates(most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restart::store::any_record;

    fn record(_: INodeNo, _: &&str) -> Record {
        any_record()
    }

    const PLACE: SnapshotKey = (Version(1_700_000_000_000_000), InodeId(77));

    #[test]
    fn a_number_keeps_its_key_until_the_lookup_count_is_zero() {
        let numbers = SnapshotInodeTable::default();
        let number = numbers.add_lookup(PLACE, "a", record);
        assert_eq!(numbers.add_lookup(PLACE, "a", record), number);
        let older = numbers.add_lookup((Version(1), PLACE.1), "b", record);
        assert!(older != number && number != INodeNo(77));
        assert_eq!(numbers.get(number), Some("a"));
        assert_eq!(numbers.get(older), Some("b"));
        assert_eq!(numbers.get(INodeNo(77)), None, "the present");
        numbers.forget(number, 1);
        assert_eq!(numbers.get(number), Some("a"));
        numbers.forget(number, 1);
        assert_eq!(numbers.get(number), None);
        assert_eq!(
            numbers.add_lookup(PLACE, "a", record),
            number,
            "the same again"
        );
    }

    #[test]
    fn two_places_never_share_a_number() {
        let numbers = SnapshotInodeTable::default();
        numbers.inherit(
            usual(PLACE),
            1,
            (Version(5), InodeId(5)),
            "other",
            any_record(),
        );
        let number = numbers.add_lookup(PLACE, "a", record);
        assert_eq!(numbers.get(number), Some("a"));
        assert_eq!(numbers.get(usual(PLACE)), Some("other"));
        assert_eq!(numbers.add_lookup(PLACE, "a", record), number);
    }
}
