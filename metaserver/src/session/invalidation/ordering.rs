//! Keeps a change from being answered while a cache still shows the state before a rename that it builds on.
//!
//! After `mv a b` and `mv b c`, no cache may have `a`, although the second rename has not touched that name. Within a
//! shard, a change therefore waits for the invalidations of the last rename of each of its names. Shards do not see each
//! other's invalidations, so each has its names evicted from the caches before it votes for a transaction.

use super::{InvalidationTable, InvalidationsAcked, Key, key_of, note, remember};
use quarry_common::sync::lock;
use quarry_common::wire::meta::Changes;
use quarry_metaserver_state::engine::txn::Touched;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::mem::take;
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;
use tokio::sync::watch;

/// Delays the reply to a change until all its clones are dropped.
pub(super) type AckGuard = Arc<UnackedChange>;

#[derive(Debug, Default)]
pub(super) struct UnackedChange {
    acked: watch::Sender<()>,
    /// Later changes that wait for this one.
    followers: Mutex<Vec<AckGuard>>,
}

impl UnackedChange {
    pub fn subscribe(&self) -> InvalidationsAcked {
        self.acked.subscribe()
    }
}

impl Drop for UnackedChange {
    /// Avoids recursion, because every request in flight may be part of one chain.
    fn drop(&mut self) {
        let mut followers = take(&mut *lock(&self.followers));
        while let Some(follower) = followers.pop() {
            if let Some(follower) = Arc::into_inner(follower) {
                followers.append(&mut lock(&follower.followers));
            }
        }
    }
}

/// The unacknowledged changes of several names at once, by name.
#[derive(Debug, Default)]
pub(super) struct Renames {
    latest: HashMap<Key, Weak<UnackedChange>>,
    /// The size above which the acknowledged ones are removed.
    sweep_above: usize,
}

impl Renames {
    /// Makes a change wait for the renames of its names, and records it if it is a rename that has to wait.
    pub fn order(&mut self, touched: &[Touched], guard: &mut Option<AckGuard>) {
        if self.latest.is_empty() && guard.is_none() {
            return;
        }
        let names = touched.iter().filter(|item| is_name(item)).map(key_of);
        for key in names.clone() {
            if let Some(earlier) = self.latest.get(&key).and_then(Weak::upgrade) {
                lock(&earlier.followers).push(guard.get_or_insert_default().clone());
            }
        }
        let Some(guard) = guard.as_ref().filter(|_| names.clone().count() > 1) else {
            return;
        };
        self.latest
            .extend(names.map(|key| (key, Arc::downgrade(guard))));
        if self.latest.len() > self.sweep_above {
            self.latest.retain(|_, change| change.strong_count() > 0);
            self.sweep_above = 2 * self.latest.len();
            self.latest.shrink_to(self.sweep_above);
        }
    }
}

fn is_name(item: &Touched) -> bool {
    matches!(item, Touched::Name(_))
}

/// The evictions that one client has not confirmed, oldest first.
#[derive(Debug, Default)]
pub(super) struct Evictions {
    unsent: VecDeque<Changes>,
    /// When each was queued, including the unsent ones.
    waiting: VecDeque<(Instant, AckGuard)>,
}

impl Evictions {
    pub fn next(&mut self) -> Option<Changes> {
        self.unsent.pop_front()
    }

    pub fn confirm(&mut self) {
        if self.waiting.len() > self.unsent.len() {
            self.waiting.pop_front();
        }
    }

    pub fn oldest(&self) -> Option<Instant> {
        self.waiting.front().map(|(queued_at, _)| *queued_at)
    }
}

impl InvalidationTable {
    /// Whether any client may have cached something of this shard.
    pub(crate) fn has_caches(&self) -> bool {
        !self.watches.is_empty() || self.of_last_leader.is_some()
    }

    /// Evicts the items of a prepared transaction from the caches if it changes a name. Its locks keep them from being
    /// read again. They stay registered, so that the commit invalidates the kernels' caches too.
    pub(crate) fn handle_prepared(
        &mut self,
        touched: &[Touched],
        now: Instant,
    ) -> Option<InvalidationsAcked> {
        if !touched.iter().any(is_name) {
            return None;
        }
        let mut cached = BTreeMap::<_, Changes>::new();
        for item in touched {
            let registered = (&self.interests, &self.unacked_keys);
            for (_, id) in remember(
                &mut self.changed,
                &mut self.recent,
                registered,
                key_of(item),
            ) {
                note(cached.entry(id).or_default(), item);
            }
        }
        let guard = AckGuard::default();
        for (id, mut items) in cached {
            let Some(stream) = self.watches.get_mut(&id) else {
                continue;
            };
            while !items.is_empty() {
                stream.evictions.unsent.push_back(items.take_some());
                stream.evictions.waiting.push_back((now, guard.clone()));
            }
            stream.wake.notify_one();
        }
        if let Some(waiting) = &mut self.of_last_leader {
            waiting.push(guard.clone());
        }
        let acked = guard.subscribe();
        self.renames.order(touched, &mut Some(guard));
        Some(acked)
    }
}
