//! The set of a coordinator's transactions that are finished and may be forgotten.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The most exceptions in a horizon. It stops before the next one.
const OPEN_MAX: usize = 4_096;

/// A mark over a coordinator's transaction numbers, with exceptions, so that a transaction that waits for one shard
/// does not keep the records of all later ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Horizon {
    below: u64,
    open: BTreeSet<u64>,
}

impl Horizon {
    /// Covers the numbers below `below`, except those in `open`.
    pub fn new(below: u64, open: impl IntoIterator<Item = u64>) -> Horizon {
        let mut open: BTreeSet<u64> = open.into_iter().collect();
        let first_excess = open.iter().nth(OPEN_MAX);
        let below = first_excess.map_or(below, |excess| below.min(*excess));
        open.retain(|number| *number < below);
        Horizon { below, open }
    }

    /// The mark. No number from it on is covered.
    pub fn below(&self) -> u64 {
        self.below
    }

    /// The numbers below the mark that are not covered, in ascending order.
    pub fn open(&self) -> impl Iterator<Item = u64> + '_ {
        self.open.iter().copied()
    }

    /// Whether the transaction with this number is finished.
    pub fn covers(&self, number: u64) -> bool {
        number < self.below && !self.open.contains(&number)
    }

    /// Covers what either of the two covers.
    pub fn union(&self, other: &Horizon) -> Horizon {
        let open = self.open().chain(other.open());
        let open = open.filter(|number| !self.covers(*number) && !other.covers(*number));
        Horizon::new(self.below.max(other.below), open)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_union_covers_exactly_what_either_covers() {
        let of_bits = |below, bits: u64| Horizon::new(below, (0..4).filter(|n| bits >> n & 1 == 1));
        let all = Vec::from_iter((0..5 * 16).map(|index| of_bits(index / 16, index % 16)));
        for one in &all {
            for other in &all {
                let union = one.union(other);
                for number in 0..6 {
                    let expected = one.covers(number) || other.covers(number);
                    assert_eq!(union.covers(number), expected, "{one:?}, {other:?}");
                }
            }
        }
    }

    #[test]
    fn a_horizon_with_too_many_exceptions_covers_less() {
        let odd = || (0..2 * OPEN_MAX as u64).map(|half| 2 * half + 1);
        let horizon = Horizon::new(u64::MAX, odd());
        assert_eq!(horizon.open().count(), OPEN_MAX);
        assert!(horizon.covers(2) && odd().all(|number| !horizon.covers(number)));
    }
}
