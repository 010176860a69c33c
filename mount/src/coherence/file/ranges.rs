//! Byte ranges of a file, and their pages.

use std::ops::Range;

/// The range that covers every page of a file of the maximum size.
pub const ALL: Range<u64> = 0..1 << 63;

/// A [`DatedRanges`] with more ranges merges them into one.
const RANGES_MAX: usize = 16;

/// The kernel's page size in bytes.
pub fn page_len() -> u64 {
    // SAFETY: the call has no preconditions.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as u64 }
}

/// The whole pages that a range touches.
pub fn pages_of(range: &Range<u64>) -> Range<u64> {
    range.start - range.start % page_len()..range.end.next_multiple_of(page_len())
}

/// The bytes from `offset` to the next page boundary.
pub fn rest_of_page(offset: u64) -> Range<u64> {
    offset..offset.next_multiple_of(page_len())
}

/// The bytes that two ranges share, if any.
pub fn intersection(one: &Range<u64>, other: &Range<u64>) -> Option<Range<u64>> {
    Some(one.start.max(other.start)..one.end.min(other.end)).filter(|shared| !shared.is_empty())
}

/// Whether two ranges share a byte.
pub fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    intersection(one, other).is_some()
}

fn outside(range: &Range<u64>, hole: &Range<u64>) -> impl Iterator<Item = Range<u64>> + use<> {
    let sides = [0..hole.start, hole.end..u64::MAX];
    sides
        .map(|side| intersection(range, &side))
        .into_iter()
        .flatten()
}

/// Removes the bytes of `hole` from `ranges`, and returns the removed parts.
pub fn subtract(ranges: &mut Vec<Range<u64>>, hole: &Range<u64>) -> Vec<Range<u64>> {
    let removed = Vec::from_iter(ranges.iter().filter_map(|range| intersection(range, hole)));
    if !removed.is_empty() {
        *ranges = ranges
            .iter()
            .flat_map(|range| outside(range, hole))
            .collect();
    }
    removed
}

/// A position in the order of one file's events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Serial(pub u64);

/// A superset of some cached bytes, each with the point at which the kernel received it.
#[derive(Debug, Default)]
pub struct DatedRanges(Box<[(Range<u64>, Serial)]>);

impl DatedRanges {
    /// Adds a range.
    pub fn add(&mut self, mut new: Range<u64>, mut serial: Serial) {
        if new.is_empty() {
            return;
        }
        let mut ranges = std::mem::take(&mut self.0).into_vec();
        if ranges.len() >= RANGES_MAX {
            for (range, added) in ranges.drain(..) {
                serial = serial.max(added);
                new = new.start.min(range.start)..new.end.max(range.end);
            }
        }
        ranges.push((new, serial));
        self.0 = ranges.into();
    }

    /// Removes the bytes of `hole` that were added before `before`.
    pub fn remove(&mut self, hole: &Range<u64>, before: Serial) {
        let rest = |(range, serial): &(Range<u64>, Serial)| {
            let serial = *serial;
            let hole = if serial < before { hole } else { &(0..0) };
            outside(range, hole).map(move |part| (part, serial))
        };
        if self.within(hole.clone()).next().is_some() {
            self.0 = self.0.iter().flat_map(rest).collect();
        }
    }

    /// The parts that lie in `bounds`.
    pub fn within(&self, bounds: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        self.0
            .iter()
            .filter_map(move |(range, _)| intersection(range, &bounds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_keeps_what_was_added_after_it_began() {
        let mut ranges = DatedRanges::default();
        ranges.add(0..10, Serial(1));
        ranges.add(4..5, Serial(3));
        ranges.remove(&(3..7), Serial(2));
        assert_eq!(Vec::from_iter(ranges.within(ALL)), [0..3, 7..10, 4..5]);
    }

    #[test]
    fn many_ranges_are_merged_and_none_is_forgotten() {
        let mut ranges = DatedRanges::default();
        for number in 0..100 {
            ranges.add(2 * number..2 * number + 1, Serial(number));
        }
        assert!(ranges.within(ALL).count() <= RANGES_MAX);
        assert!((0..100).all(|number| ranges.within(2 * number..2 * number + 1).count() == 1));
    }
}
