//! The limit on the interests of all clients, which the shards that one process leads share.

use quarry_common::computer::Computer;
use quarry_common::limits::{WATCHED_IN_ALL_MAX, WATCHED_MAX};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// The bytes per interest, including the entries of ended streams that wait for the sweep.
const INTEREST_LEN: u64 = 44;

#[derive(Debug, Default)]
struct Usage {
    interests: AtomicUsize,
    /// The number of shards that have any.
    shards: AtomicUsize,
}

/// One shard's handle to the budget.
#[derive(Debug)]
pub(crate) struct Budget {
    pub(super) limit: usize,
    all: Arc<Usage>,
    /// This shard's part of `all`.
    own: usize,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget::new(WATCHED_IN_ALL_MAX)
    }
}

impl Budget {
    pub(super) fn new(limit: usize) -> Budget {
        Budget {
            limit,
            all: Arc::default(),
            own: 0,
        }
    }

    /// The budget of a metaserver with the setting `registrations_mib`.
    pub(crate) fn of(computer: Computer, mib: Option<u64>) -> Budget {
        let default =
            (computer.memory / 32).max(computer.share(WATCHED_IN_ALL_MAX as u64 * INTEREST_LEN, 4));
        let len = mib.map_or(default, |mib| mib.saturating_mul(1 << 20));
        Budget::new((len / INTEREST_LEN) as usize)
    }

    /// A handle for another shard.
    pub(super) fn share(&self) -> Budget {
        Budget {
            limit: self.limit,
            all: Arc::clone(&self.all),
            own: 0,
        }
    }

    pub(super) fn per_stream(&self) -> usize {
        WATCHED_MAX.max(self.limit / 2)
    }

    /// Records this shard's number of interests.
    pub(super) fn report(&mut self, own: usize) {
        let before = std::mem::replace(&mut self.own, own);
        if own != before {
            // Atomic additions wrap, so these also subtract.
            let joined = usize::from(own > 0).wrapping_sub(usize::from(before > 0));
            self.all
                .interests
                .fetch_add(own.wrapping_sub(before), Relaxed);
            self.all.shards.fetch_add(joined, Relaxed);
        }
    }

    /// The interests that this shard may have: all that the others leave, and at least an equal part.
    pub(super) fn allowance(&self) -> usize {
        let others = self.all.interests.load(Relaxed).saturating_sub(self.own);
        let equal = self.limit / self.all.shards.load(Relaxed).max(1);
        self.limit.saturating_sub(others).max(equal)
    }
}

impl Drop for Budget {
    fn drop(&mut self) {
        self.report(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_follows_the_memory_unless_it_is_set() {
        let limits = |mib| [Computer::SMALL, Computer::LARGE].map(|on| Budget::of(on, mib).limit);
        assert_eq!(
            limits(None),
            [WATCHED_IN_ALL_MAX, (16 << 30) / INTEREST_LEN as usize]
        );
        assert_eq!(limits(Some(INTEREST_LEN)), [1 << 20; 2]);
    }

    #[test]
    fn a_shard_borrows_the_part_that_the_others_leave() {
        let mut one = Budget::new(100);
        let (mut two, _follower) = (one.share(), one.share());
        one.report(100);
        two.report(10);
        assert_eq!((one.allowance(), two.allowance()), (90, 50));
        drop(one);
        assert_eq!(two.allowance(), 100);
    }
}
