//! Recognizes a sequential reader in independent requests, which may arrive out of order. There is no IO here.

use super::sequential::UNIT_LEN;
use std::ops::Range;

/// A request continues a sequence if it starts within this many of its own lengths of that sequence's end.
const REORDERING_MAX: u64 = 4;

/// Read-ahead starts after this many requests and bytes. A reader from the start of a file is more likely to go on, so
/// its bytes count several times.
const REQUESTS_MIN: u64 = 3;
const LEN_MIN: u64 = 3 * UNIT_LEN / 2;
const FROM_START_FACTOR: u64 = 4;

/// Requests that have followed each other.
#[derive(Debug)]
pub(super) struct Sequence {
    span: Range<u64>,
    len: u64,
    requests: u64,
}

impl Sequence {
    pub fn at(offset: u64) -> Sequence {
        Sequence {
            span: offset..offset,
            len: 0,
            requests: 0,
        }
    }

    pub fn is_continued_by(&self, range: &Range<u64>) -> bool {
        range.start.abs_diff(self.span.end) <= REORDERING_MAX * (range.end - range.start)
    }

    /// Records a request, and returns how far the sequence so far justifies reading beyond it.
    pub fn advance(&mut self, range: &Range<u64>) -> Option<u64> {
        self.len += range.end - range.start;
        // A block that is read again and again is no sequence, and the successors of a late request have arrived.
        if range.end <= self.span.end {
            return None;
        }
        (self.span.end, self.requests) = (range.end, self.requests + 1);
        let span = self.span.end - self.span.start;
        let earned = span * if self.span.start == 0 { FROM_START_FACTOR } else { 1 };
        let is_dense = self.len >= span / 4 * 3;
        (self.requests >= REQUESTS_MIN && earned >= LEN_MIN && is_dense).then_some(earned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes requests of 128 KiB with these numbers, and returns how many more the last one justifies.
    fn ahead(requests: impl IntoIterator<Item = u64>) -> Option<u64> {
        let (mut sequence, mut ahead) = (Sequence::at(u64::MAX), None);
        for number in requests {
            let range = number << 17..(number + 1) << 17;
            if !sequence.is_continued_by(&range) {
                sequence = Sequence::at(range.start);
            }
            ahead = sequence.advance(&range);
        }
        ahead.map(|len| len >> 17)
    }

    #[test]
    fn read_ahead_is_in_proportion_to_what_was_read() {
        assert_eq!(
            [0..2, 0..3, 100..108, 100..120].map(ahead),
            [None, Some(12), None, Some(20)]
        );
        assert_eq!(ahead([0, 2, 1, 3, 5, 4, 6]), Some(28));
    }

    #[test]
    fn random_repeated_and_strided_requests_are_not_read_ahead() {
        assert_eq!(ahead([50, 7, 90, 23, 61, 35]), None);
        assert_eq!(ahead([7; 20]), None);
        assert_eq!(ahead((0..100).step_by(2)), None);
    }
}
