//! Finds out whether the mount has received all requests that the kernel queued before a given one.
//!
//! The kernel numbers its requests in the order of its queue (`fuse_get_unique` in fs/fuse/dev.c), but the threads that read
//! them can overtake each other. A number is skipped if its caller is killed before the request is read.

use fuser::RequestId;
use std::collections::BTreeSet;

/// The distance between two numbers. Those in between belong to interrupts.
const STEP: u64 = 2;

/// The limit on the numbers that are remembered beyond a gap.
const AHEAD_MAX: usize = 256;

/// The numbers of the requests that have arrived.
#[derive(Debug, Default)]
pub struct Arrivals {
    /// No request up to this number is still to come.
    complete_through: u64,
    ahead: BTreeSet<u64>,
}

impl Arrivals {
    /// Records a request.
    pub fn add(&mut self, request: RequestId) {
        if request.0 == self.complete_through + STEP {
            self.skip_to(request);
        } else if request.0.is_multiple_of(STEP)
            && request.0 > self.complete_through
            && self.ahead.len() < AHEAD_MAX
        {
            self.ahead.insert(request.0);
        }
    }

    /// Records that no request up to this one is still to come.
    pub fn skip_to(&mut self, request: RequestId) {
        self.complete_through = self.complete_through.max(request.0);
        while let Some(next) = self
            .ahead
            .first()
            .filter(|next| **next <= self.complete_through + STEP)
        {
            self.complete_through = self.complete_through.max(*next);
            self.ahead.pop_first();
        }
    }

    /// Whether all requests before this one are known to have arrived.
    pub fn are_complete(&self, request: RequestId) -> bool {
        request.0 <= self.complete_through
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_lasts_until_its_request_arrives_or_is_skipped() {
        let mut arrivals = Arrivals::default();
        for number in [2, 6, 3, 5, 10, 12] {
            arrivals.add(RequestId(number));
        }
        let complete =
            |arrivals: &Arrivals| [2, 6, 12].map(|number| arrivals.are_complete(RequestId(number)));
        assert_eq!(complete(&arrivals), [true, false, false]);
        arrivals.add(RequestId(4));
        assert_eq!(complete(&arrivals), [true, true, false]);
        arrivals.skip_to(RequestId(10));
        assert_eq!(complete(&arrivals), [true, true, true]);
    }
}
