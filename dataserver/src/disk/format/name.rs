//! A chunk's name on a disk (pool and id), and its encoding in file names and keys.
//!
//! A fragment of an erasure-coded chunk is stored as a chunk of its own. Its index is part of the pool number in its
//! name (see [`fragment_pool`]), and so of its file name, its keys in the index, and its file's header and footer.

use quarry_common::ids::{ChunkId, PgId, PoolId};
use quarry_common::map::hash_of;
use std::fmt;
use std::ops::RangeInclusive;

/// The low bits of a stored pool number, which hold the pool. The others hold a fragment's index plus one.
const POOL_BITS: u32 = 11;
const POOL_MASK: u16 = (1 << POOL_BITS) - 1;

/// How many fragment indexes a name can hold.
pub(in crate::disk) const FRAGMENT_INDEXES: u8 = (u16::MAX >> POOL_BITS) as u8;

/// Whether the fragments of `pool` with this index can be named.
pub fn is_storable(pool: PoolId, index: u8) -> bool {
    pool.0 <= POOL_MASK && index < FRAGMENT_INDEXES
}

/// The pool number under which a disk stores the fragments of `pool` that have this index.
///
/// # Panics
/// Unless [`is_storable`], because the name would be that of other data.
pub fn fragment_pool(pool: PoolId, index: u8) -> PoolId {
    assert!(is_storable(pool, index), "fragment {index} of pool {pool}");
    PoolId((u16::from(index + 1) << POOL_BITS) | pool.0)
}

/// A replica or a fragment of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkName {
    /// The pool; for a fragment, its [`fragment_pool`].
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
}

impl ChunkName {
    /// The name of a fragment.
    ///
    /// # Panics
    /// As [`fragment_pool`].
    pub fn of_fragment(pool: PoolId, chunk: ChunkId, index: u8) -> ChunkName {
        let pool = fragment_pool(pool, index);
        ChunkName { pool, chunk }
    }

    /// The index of a fragment; `None` for a replica.
    pub fn fragment_index(self) -> Option<u8> {
        ((self.pool.0 >> POOL_BITS) as u8).checked_sub(1)
    }

    /// The chunk's pool in the cluster map.
    pub fn cluster_pool(self) -> PoolId {
        PoolId(self.pool.0 & POOL_MASK)
    }

    /// The file name: pool and chunk in hexadecimal, `0001-00000000000000ab`. A fragment's ends with its decimal index,
    /// `0002-00000000000000ab-f03`.
    pub fn file_name(self) -> String {
        let pool = self.cluster_pool().0;
        let chunk = self.chunk.0;
        match self.fragment_index() {
            None => format!("{pool:04x}-{chunk:016x}"),
            Some(index) => format!("{pool:04x}-{chunk:016x}-f{index:02}"),
        }
    }

    /// Parses a file name. Accepts only the exact output of [`ChunkName::file_name`].
    pub fn parse(text: &str) -> Option<ChunkName> {
        let mut parts = text.split('-');
        let mut pool = PoolId(u16::from_str_radix(parts.next()?, 16).ok()?);
        let chunk = ChunkId(u64::from_str_radix(parts.next()?, 16).ok()?);
        if let Some(suffix) = parts.next() {
            let index = suffix.strip_prefix('f')?.parse().ok()?;
            pool = is_storable(pool, index).then(|| fragment_pool(pool, index))?;
        }
        let name = ChunkName { pool, chunk };
        (name.file_name() == text).then_some(name)
    }

    /// Which of the 256 folders of `chunks/` holds its file: the low byte of the id, so that chunks
    /// written one after the other are spread.
    pub fn folder(self) -> u8 {
        self.chunk.0 as u8
    }

    /// The chunk's sort key in listings: its bit-reversed hash, so that a placement group is one contiguous range
    /// (`orders_of`).
    pub fn order(self) -> u64 {
        hash_of(self.chunk).reverse_bits()
    }
}

/// The orders of the chunks of a placement group; `pg_count` is a power of two, and `pg` below it.
pub fn orders_of(pg: PgId, pg_count: u32) -> RangeInclusive<u64> {
    let first = u64::from(pg.0).reverse_bits();
    // The orders of one group share their high bits. `others` masks the remaining bits.
    let others = u64::MAX.checked_shr(pg_count.trailing_zeros());
    first..=first | others.unwrap_or(0)
}

impl fmt::Display for ChunkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(index) = self.fragment_index() {
            write!(f, "fragment {index} of ")?;
        }
        write!(f, "chunk {} of pool {}", self.chunk, self.cluster_pool())
    }
}

impl fmt::Debug for ChunkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.file_name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_read_back_and_nothing_else_does() {
        let name = ChunkName {
            pool: PoolId(1),
            chunk: ChunkId(0xab),
        };
        assert_eq!(name.file_name(), "0001-00000000000000ab");
        assert_eq!(ChunkName::parse("0001-00000000000000ab"), Some(name));
        for other in [
            "",
            "0001",
            "1-ab",
            "0001-00000000000000AB",
            "+001-00000000000000ab",
            "0001-00000000000000ab.new",
            "0801-00000000000000ab",
            "0801-00000000000000ab-f00",
            "0001-00000000000000ab-f3",
            "0001-00000000000000ab-f31",
            "0001-00000000000000ab-f03-f03",
        ] {
            assert_eq!(ChunkName::parse(other), None, "{other}");
        }
    }

    #[test]
    fn a_fragment_is_named_by_its_index() {
        let (pool, chunk) = (PoolId(2), ChunkId(0xab));
        let third = ChunkName::of_fragment(pool, chunk, 3);
        assert_eq!(third.file_name(), "0002-00000000000000ab-f03");
        assert_eq!(third.pool, PoolId(0x2002), "this number is stored");
        assert_eq!(ChunkName { pool, chunk }.fragment_index(), None);
        for pool in [pool, PoolId(POOL_MASK)] {
            for index in 0..FRAGMENT_INDEXES {
                let name = ChunkName::of_fragment(pool, chunk, index);
                assert_eq!(name.cluster_pool(), pool);
                assert_eq!(name.fragment_index(), Some(index));
                assert_eq!(ChunkName::parse(&name.file_name()), Some(name));
            }
        }
    }
}
