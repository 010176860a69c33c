//! Advisory locks: the conflict rule, and the set of ranges that one owner holds in a file. Metaservers use
//! this pure logic to grant locks, and clients use it to track the locks they hold.

use serde::{Deserialize, Serialize};

/// The byte after the last one that a file can have: the end of a lock of the whole file.
pub const END: u64 = 1 << 63;

/// The kind of a lock. Locks of different kinds never conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockKind {
    /// flock(2): covers the whole file and is owned by an open file description.
    Whole,
    /// fcntl(2): ranges, owned by a process.
    Ranges,
}

/// Whether a lock is shared or exclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LockMode {
    /// A read lock, which conflicts only with exclusive locks.
    Shared,
    /// A write lock, which conflicts with all other locks.
    Exclusive,
}

/// A locked or requested byte range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// The offset of the range's first byte.
    pub start: u64,
    /// The byte after its last one.
    pub end: u64,
    /// Shared or exclusive.
    pub mode: LockMode,
    /// The process that asked for it.
    pub pid: u32,
}

impl Held {
    /// Whether the two ranges conflict if they have different owners.
    pub fn excludes(&self, other: &Held) -> bool {
        let is_one_alone = self.mode == LockMode::Exclusive || other.mode == LockMode::Exclusive;
        is_one_alone && self.start < other.end && other.start < self.end
    }
}

/// The ranges that one owner has locked in a file: sorted, disjoint, and merged where adjacent ranges have
/// the same mode.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges(Vec<Held>);

impl FromIterator<Held> for Ranges {
    /// Rebuilds the set from ranges that were taken from one.
    fn from_iter<T: IntoIterator<Item = Held>>(held: T) -> Ranges {
        let mut ranges = Ranges::default();
        held.into_iter().for_each(|held| ranges.lock(held));
        ranges
    }
}

impl Ranges {
    /// The ranges in order.
    pub fn iter(&self) -> impl Iterator<Item = &Held> {
        self.0.iter()
    }

    /// Whether nothing is locked.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Locks a range, replacing the mode of any part that was already locked.
    pub fn lock(&mut self, mut new: Held) {
        self.unlock(new.start, new.end);
        self.0.retain(|held| {
            let joins = held.mode == new.mode && (held.end == new.start || held.start == new.end);
            if joins {
                (new.start, new.end) = (new.start.min(held.start), new.end.max(held.end));
            }
            !joins
        });
        let at = self.0.partition_point(|held| held.start < new.start);
        self.0.insert(at, new);
    }

    /// Unlocks a range. Parts of locks that extend beyond it remain.
    pub fn unlock(&mut self, start: u64, end: u64) {
        let mut left = Vec::with_capacity(self.0.len() + 1);
        for held in self.0.drain(..) {
            let before = Held {
                end: held.end.min(start),
                ..held
            };
            let after = Held {
                start: held.start.max(end),
                ..held
            };
            left.extend(
                [before, after]
                    .into_iter()
                    .filter(|part| part.start < part.end),
            );
        }
        self.0 = left;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn held(start: u64, end: u64, mode: LockMode) -> Held {
        let pid = 0;
        Held {
            start,
            end,
            mode,
            pid,
        }
    }

    #[test]
    fn only_locks_of_the_same_bytes_exclude_each_other_unless_both_share() {
        use LockMode::{Exclusive, Shared};
        for (one, other, excludes) in [
            (held(0, 10, Shared), held(5, 6, Shared), false),
            (held(0, 10, Shared), held(5, 6, Exclusive), true),
            (held(0, 10, Exclusive), held(9, 20, Shared), true),
            (held(0, 10, Exclusive), held(10, 20, Exclusive), false),
            (held(0, END, Exclusive), held(END - 1, END, Exclusive), true),
        ] {
            assert_eq!(one.excludes(&other), excludes, "{one:?} {other:?}");
            assert_eq!(other.excludes(&one), excludes, "{other:?} {one:?}");
        }
    }

    fn change() -> impl Strategy<Value = (u64, u64, Option<LockMode>)> {
        let modes = vec![None, Some(LockMode::Shared), Some(LockMode::Exclusive)];
        (0..24u64, 1..12u64, proptest::sample::select(modes))
            .prop_map(|(start, len, mode)| (start, start + len, mode))
    }

    proptest! {
        /// The model has a mode for each byte.
        #[test]
        fn each_byte_has_the_mode_of_its_last_change(changes in prop::collection::vec(change(), 0..40)) {
            let mut ranges = Ranges::default();
            let mut model = [None; 36];
            for (start, end, mode) in changes {
                match mode {
                    Some(mode) => ranges.lock(held(start, end, mode)),
                    None => ranges.unlock(start, end),
                }
                model[start as usize..end as usize].fill(mode);
                let mut expected: Vec<Held> = Vec::new();
                for (at, mode) in model.iter().enumerate() {
                    let Some(mode) = *mode else { continue };
                    match expected.last_mut() {
                        Some(last) if last.end == at as u64 && last.mode == mode => last.end += 1,
                        _ => expected.push(held(at as u64, at as u64 + 1, mode)),
                    }
                }
                prop_assert_eq!(&ranges.0, &expected);
                prop_assert_eq!(&ranges.0.iter().rev().copied().collect::<Ranges>(), &ranges);
            }
        }
    }
}
