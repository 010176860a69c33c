//! An unordered map from the keys of all families to values.

use crate::Family;
use bytes::Bytes;
use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::LazyLock;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Keys contain file names, which users choose, so their hashes must not be predictable.
static SEED: LazyLock<u64> = LazyLock::new(rand::random);

/// Hashes one byte string with XXH3.
pub(crate) struct KeyHasher(u64);

impl Default for KeyHasher {
    fn default() -> KeyHasher {
        KeyHasher(*SEED)
    }
}

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }

    /// Ignores the length prefix: XXH3 mixes the length in itself.
    fn write_usize(&mut self, _len: usize) {}

    fn finish(&self) -> u64 {
        self.0
    }
}

pub(crate) type FamilyMap<V> = HashMap<Bytes, V, BuildHasherDefault<KeyHasher>>;

/// One hash map per family. Iteration order differs between processes.
pub(crate) struct KeyMap<V>([FamilyMap<V>; Family::COUNT]);

impl<V> Default for KeyMap<V> {
    fn default() -> KeyMap<V> {
        KeyMap(std::array::from_fn(|_| FamilyMap::default()))
    }
}

impl<V> KeyMap<V> {
    /// An empty map with space for as many keys as `other` has in each family.
    pub(crate) fn sized_like(other: &KeyMap<V>) -> KeyMap<V> {
        KeyMap(std::array::from_fn(|index| {
            FamilyMap::with_capacity_and_hasher(other.0[index].len(), Default::default())
        }))
    }

    pub(crate) fn of(&self, family: Family) -> &FamilyMap<V> {
        &self.0[family.index()]
    }

    pub(crate) fn of_mut(&mut self, family: Family) -> &mut FamilyMap<V> {
        &mut self.0[family.index()]
    }
}
