//! A set of shards in one word.

use quarry_common::ids::ShardId;
use quarry_common::limits::SHARDS_MAX;
use serde::{Deserialize, Serialize};
use std::fmt;

const _: () = assert!(SHARDS_MAX as u64 <= u64::BITS as u64);

/// A set of shards, in which bit N stands for shard N. It ignores numbers that no shard can have.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ShardSet(pub u64);

impl ShardSet {
    /// No shard.
    pub const EMPTY: ShardSet = ShardSet(0);

    /// One shard.
    pub fn of(shard: ShardId) -> ShardSet {
        ShardSet(1u64.checked_shl(shard.0).unwrap_or(0))
    }

    /// Whether the shard is in the set.
    pub fn contains(self, shard: ShardId) -> bool {
        self.0 & ShardSet::of(shard).0 != 0
    }

    /// Whether the set has no shard.
    pub fn is_empty(self) -> bool {
        self == ShardSet::EMPTY
    }

    /// The set and this shard.
    pub fn with(self, shard: ShardId) -> ShardSet {
        self.union(ShardSet::of(shard))
    }

    /// The set except this shard.
    pub fn without(self, shard: ShardId) -> ShardSet {
        ShardSet(self.0 & !ShardSet::of(shard).0)
    }

    /// The shards of both sets.
    pub fn union(self, other: ShardSet) -> ShardSet {
        ShardSet(self.0 | other.0)
    }

    /// The shards in ascending order.
    pub fn iter(self) -> impl Iterator<Item = ShardId> {
        let all = (0..u64::BITS - self.0.leading_zeros()).map(ShardId);
        all.filter(move |shard| self.contains(*shard))
    }
}

impl FromIterator<ShardId> for ShardSet {
    fn from_iter<I: IntoIterator<Item = ShardId>>(shards: I) -> ShardSet {
        shards.into_iter().fold(ShardSet::EMPTY, ShardSet::with)
    }
}

impl fmt::Debug for ShardSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers = self.iter().map(|shard| shard.0);
        f.debug_set().entries(numbers).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_holds_the_first_and_the_last_shard_and_no_impossible_one() {
        let set: ShardSet = [63, 0, 5, 64, u32::MAX].map(ShardId).into_iter().collect();
        assert_eq!(set.iter().collect::<Vec<_>>(), [0, 5, 63].map(ShardId));
        assert!(!set.contains(ShardId(64)));
        assert_eq!(format!("{:?}", set.without(ShardId(5))), "{0, 63}");
        assert_eq!(ShardSet::EMPTY.iter().count(), 0);
    }
}
