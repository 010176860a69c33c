//! Separates lone mutations from the flood around them, as FQ-CoDel separates sparse flows from bulk flows.
//!
//! A mutation is *lone* if its user, its session or its kind of operation has had a far smaller part of the recent
//! changes than is typical. The kind matters where one user floods through many sessions, each as slow as the lone one.

use quarry_common::ids::{SessionId, Uid};
use quarry_common::wire::meta::Op;
use std::collections::HashMap;
use std::hash::Hash;
use std::mem::{Discriminant, discriminant};

/// All counts are halved when they add up to this many changes.
const WINDOW: usize = 4_096;

/// A key is rare if the typical change belongs to one with this many times its count.
const RARE_BY: usize = 4;

/// Rare keys together may have one in this many changes. Beyond that they are a flood themselves.
const RARE_PART: usize = 8;

/// A session with more than one in this many changes is part of the flood, whatever its operations are.
const BUSY_PART: usize = 16;

/// After a rare operation, this many more of its session are lone, because one file takes several in series.
const FOLLOW_UPS: u8 = 2;

/// The source and size of a client's mutation, which decide its place in the leader's queue.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    user: Uid,
    pub(super) session: SessionId,
    kind: Discriminant<Op>,
    pub(super) changes: usize,
}

impl Origin {
    /// The origin of `op`.
    pub fn new(user: Uid, session: SessionId, op: &Op) -> Origin {
        Origin {
            user,
            session,
            kind: discriminant(op),
            changes: op.change_count().clamp(1, WINDOW),
        }
    }
}

/// Recent changes by one key.
struct Tally<K> {
    counts: HashMap<K, usize>,
    /// The sum of the squared counts. Divided by the total, it is the count of the typical change's key.
    squares: usize,
    /// The changes whose keys were rare.
    rare: usize,
}

impl<K> Default for Tally<K> {
    fn default() -> Tally<K> {
        Tally {
            counts: HashMap::new(),
            squares: 0,
            rare: 0,
        }
    }
}

impl<K: Eq + Hash> Tally<K> {
    /// Counts changes, which `total` already includes. Returns whether their key is rare.
    fn add(&mut self, key: K, changes: usize, total: usize) -> bool {
        let count = self.counts.entry(key).or_default();
        self.squares += changes * (2 * *count + changes);
        *count += changes;
        if *count * RARE_BY * total >= self.squares {
            return false;
        }
        self.rare += changes;
        self.rare * RARE_PART <= total
    }

    fn halve(&mut self) {
        self.counts.retain(|_, count| {
            *count /= 2;
            *count > 0
        });
        self.squares = self.counts.values().map(|count| count * count).sum();
        self.rare /= 2;
    }
}

/// The recent changes of one shard.
#[derive(Default)]
pub(super) struct Traffic {
    total: usize,
    users: Tally<Uid>,
    sessions: Tally<SessionId>,
    kinds: Tally<Discriminant<Op>>,
    follow_ups: HashMap<SessionId, u8>,
}

impl Traffic {
    /// Counts a mutation, and returns whether it is lone.
    pub(super) fn add(&mut self, origin: Origin) -> bool {
        if self.total >= WINDOW {
            self.total /= 2;
            self.users.halve();
            self.sessions.halve();
            self.kinds.halve();
            let recent = &self.sessions.counts;
            self.follow_ups.retain(|id, _| recent.contains_key(id));
        }
        self.total += origin.changes;
        let session = origin.session;
        let changes = origin.changes;
        let total = self.total;
        let by_user = self.users.add(origin.user, changes, total);
        let by_session = self.sessions.add(session, changes, total);
        let by_kind = self.kinds.add(origin.kind, changes, total)
            && self.sessions.counts[&session] * BUSY_PART <= total;
        let left = if by_kind {
            FOLLOW_UPS + 1
        } else {
            self.follow_ups.remove(&session).unwrap_or(0)
        };
        if left > 1 {
            self.follow_ups.insert(session, left - 1);
        }
        by_user || by_session || left > 0
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use quarry_common::ids::InodeId;

    pub(in crate::batcher) fn unlink(user: u32, session: u64) -> Origin {
        let (parent, name) = (InodeId::ROOT, Vec::new());
        Origin::new(Uid(user), SessionId(session), &Op::Unlink { parent, name })
    }

    fn snapshot(session: u64) -> Origin {
        let (dir, name) = (InodeId::ROOT, Vec::new());
        Origin::new(Uid(0), SessionId(session), &Op::TakeSnapshot { dir, name })
    }

    fn flooded(sessions: u64) -> Traffic {
        let mut traffic = Traffic::default();
        assert!(!(0..10_000).any(|i| traffic.add(unlink(0, i % sessions))));
        traffic
    }

    #[test]
    fn a_quiet_session_or_user_is_lone() {
        assert!(flooded(4).add(unlink(0, 9_999)));
        assert!(!flooded(2_000).add(unlink(0, 7)));
        assert!(flooded(2_000).add(unlink(1, 7)));
    }

    #[test]
    fn a_rare_operation_and_its_follow_ups_are_lone_unless_their_session_floods() {
        let mut traffic = flooded(128);
        assert!(traffic.add(snapshot(7)));
        let next = [unlink(0, 7); 3].map(|origin| traffic.add(origin));
        assert_eq!(next, [true, true, false]);
        assert!(!flooded(4).add(snapshot(3)));
    }

    #[test]
    fn many_quiet_sessions_do_not_overtake_another_users_busy_one() {
        let mut traffic = Traffic::default();
        for i in 0..10_000 {
            assert!(!traffic.add(unlink(1, 9_999)));
            assert!(!traffic.add(unlink(0, i % 200)) || i < 100);
        }
        assert!(traffic.add(unlink(2, 8_888)));
    }
}
