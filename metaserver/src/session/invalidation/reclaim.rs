//! Frees interests: those that clients return, those beyond the budget, and those of ended streams.
//!
//! Every mutation needs the table's lock, so no step here takes longer with the number of interests.

use super::{
    Budget, InvalidationStream, InvalidationStreamId, InvalidationTable, Key, RECENT_MAX, keys_of,
    served,
};
use quarry_common::wire::meta::Changes;
use std::collections::HashSet;
use std::mem::take;

/// An idle client with fewer interests than this keeps them: ending its stream would free next to nothing.
const EVICTED_MIN: usize = 64;

/// The sweep runs while there is more than one entry of an ended stream for this many live ones.
const LIVE_PER_DEAD: usize = 8;

/// The entries that a step of the sweep visits, apart from those that make up for new interests.
pub(super) const SWEEP_STEP: usize = 256;

/// The interests that a client is about to return.
#[derive(Debug)]
pub(super) struct Offer {
    number: u64,
    keys: HashSet<Key>,
}

impl Offer {
    /// Keeps an interest, because the client may cache the item again.
    pub(super) fn withdraw(&mut self, key: Key) {
        self.keys.remove(&key);
    }
}

impl InvalidationTable {
    pub(crate) fn with_budget(budget: Budget) -> InvalidationTable {
        InvalidationTable {
            budget,
            ..InvalidationTable::default()
        }
    }

    /// A handle to this table's budget, for another shard.
    pub(crate) fn share_budget(&self) -> Budget {
        self.budget.share()
    }

    /// Replaces a stream's offer. No other offer, at any leader, may have the same `number`.
    pub(crate) fn handle_offer(&mut self, id: InvalidationStreamId, number: u64, items: &Changes) {
        if let Some(stream) = served(&mut self.watches, id) {
            let keys = keys_of(items).collect();
            stream.offer = Some(Offer { number, keys });
        }
    }

    /// Ends the interests that are left in the offer `number`, except for `kept`.
    pub(crate) fn handle_confirmed(
        &mut self,
        id: InvalidationStreamId,
        number: u64,
        kept: &Changes,
    ) {
        if let Some(stream) = served(&mut self.watches, id)
            && let Some(mut offer) = stream.offer.take_if(|offer| offer.number == number)
        {
            keys_of(kept).for_each(|key| offer.withdraw(key));
            for key in offer.keys {
                self.end_interest((key, id));
            }
        }
    }

    /// Enforces the budget and advances the sweep, after up to `added` new interests. Pings call this too, so it needs no
    /// timer.
    pub(super) fn reclaim(&mut self, added: usize) {
        self.budget.report(self.live);
        let allowance = self.budget.allowance();
        if self.live > allowance {
            self.evict(allowance);
            self.budget.report(self.live);
        }
        let dead = self
            .interests
            .len()
            .saturating_sub(self.live + self.revoked);
        if self.watches.is_empty() {
            let all = take(&mut self.interests);
            if all.len() > RECENT_MAX {
                // Freeing can take seconds. If no thread can be started, it happens here.
                drop(std::thread::Builder::new().spawn(move || drop(all)));
            }
        } else if dead > self.live / LIVE_PER_DEAD + RECENT_MAX {
            self.sweep(SWEEP_STEP + added * LIVE_PER_DEAD);
        }
    }

    /// Visits the next `count` entries, and removes those of ended streams.
    fn sweep(&mut self, count: usize) {
        let from = self.sweep_from.unwrap_or((0, InvalidationStreamId(0)));
        let mut rest = self.interests.range(from..).copied();
        let visited = rest.by_ref().take(count);
        let dead: Vec<_> = visited
            .filter(|(_, id)| !self.watches.contains_key(id))
            .collect();
        self.sweep_from = rest.next();
        for interest in &dead {
            self.interests.remove(interest);
        }
    }

    /// Revokes streams until the interests fit the budget with some headroom, so that the sort is rare. Idle clients go
    /// first, and among equals those with the most interests.
    fn evict(&mut self, budget: usize) {
        let rank = |(id, stream): (&InvalidationStreamId, &InvalidationStream)| {
            let is_spare = stream.is_idle && stream.interests >= EVICTED_MIN;
            (is_spare, stream.interests, *id)
        };
        let mut streams: Vec<_> = self.watches.iter().map(rank).collect();
        streams.sort_unstable();
        for (is_spare, _, id) in streams.into_iter().rev() {
            // Headroom is not worth the cache of a busy client.
            let headroom = if is_spare { budget / 256 } else { 0 };
            if self.live <= budget - headroom {
                return;
            }
            self.revoke(id);
        }
    }
}
