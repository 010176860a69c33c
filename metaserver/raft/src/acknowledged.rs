//! Tracks what each member has acknowledged to this leader, and which snapshots are being transferred.

use crate::types::{LogId, Membership, NodeId};
use openraft::Vote;
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// The log is not kept for a member that has acknowledged nothing for this long. A restart takes less.
const RESPONSIVE_FOR: Duration = Duration::from_secs(30);

/// The last log id that each member has acknowledged. openraft relies on these for as long as it leads.
#[derive(Default)]
pub(crate) struct Acknowledged {
    members: Mutex<HashMap<NodeId, Acknowledgement>>,
    /// The highest committed index that each member is known to have held, under any leader.
    held: Mutex<HashMap<NodeId, u64>>,
    /// The first entry after each snapshot that is being sent or installed.
    transfers: Mutex<Vec<Weak<u64>>>,
    /// The members at the latest proposal.
    membership: Mutex<Arc<Membership>>,
}

struct Acknowledgement {
    leader: Vote<NodeId>,
    last: LogId,
    at: Instant,
}

/// Keeps the entries after a snapshot in the log until it is dropped.
pub(crate) struct LogPin {
    _next: Arc<u64>,
}

impl Acknowledged {
    /// Records that `member` has the log of `leader` up to `last`.
    pub(crate) fn note(&self, member: NodeId, leader: Vote<NodeId>, last: Option<LogId>) {
        let Some(mut last) = last else {
            return;
        };
        let mut members = lock(&self.members);
        if let Some(known) = members.get(&member).filter(|known| known.leader == leader) {
            last = last.max(known.last);
        }
        let at = Instant::now();
        members.insert(member, Acknowledgement { leader, last, at });
    }

    pub(crate) fn set_membership(&self, membership: &Arc<Membership>) {
        *lock(&self.membership) = Arc::clone(membership);
    }

    /// Whether `leader` and the members that have acknowledged `entry` are a majority. This is only a hint for pacing,
    /// because the membership may be outdated.
    pub(crate) fn has_majority(&self, leader: Vote<NodeId>, entry: LogId) -> bool {
        let (membership, members) = (lock(&self.membership), lock(&self.members));
        let [voters] = &membership.membership().get_joint_config()[..] else {
            return false;
        };
        let holders = voters.iter().filter(|id| {
            let known = members.get(*id).filter(|known| known.leader == leader);
            **id == leader.leader_id.node_id || known.is_some_and(|known| known.last >= entry)
        });
        holders.count() > voters.len() / 2
    }

    /// Records that `leader` has committed its log up to `commit`, and with it what `member` has acknowledged of that.
    pub(crate) fn note_commit(&self, member: NodeId, leader: Vote<NodeId>, commit: Option<LogId>) {
        let last = {
            let members = lock(&self.members);
            let known = members.get(&member).filter(|known| known.leader == leader);
            known.map(|known| known.last)
        };
        self.note_held(member, last.min(commit).map(|entry| entry.index));
    }

    /// Records that `member` has held the committed entries up to `index`.
    pub(crate) fn note_held(&self, member: NodeId, index: Option<u64>) {
        if let Some(index) = index {
            let mut held = lock(&self.held);
            let highest = held.entry(member).or_default();
            *highest = index.max(*highest);
        }
    }

    /// The highest committed index that `member` is known to have held.
    pub(crate) fn held(&self, member: NodeId) -> Option<u64> {
        lock(&self.held).get(&member).copied()
    }

    /// Whether a member has acknowledged an entry to this leader, which it now says it does not have.
    pub(crate) fn is_lost(
        &self,
        member: NodeId,
        leader: Vote<NodeId>,
        entry: Option<LogId>,
    ) -> bool {
        let members = lock(&self.members);
        let known = members.get(&member).filter(|known| known.leader == leader);
        known
            .zip(entry)
            .is_some_and(|(known, entry)| entry <= known.last)
    }

    /// Records that a snapshot which ends at `last` is being sent.
    pub(crate) fn pin_after(&self, last: Option<LogId>) -> LogPin {
        let next = Arc::new(last.map_or(0, |last| last.index + 1));
        let mut transfers = lock(&self.transfers);
        transfers.retain(|transfer| transfer.strong_count() > 0);
        transfers.push(Arc::downgrade(&next));
        LogPin { _next: next }
    }

    /// The first entry that each responsive member will need from `leader`.
    pub(crate) fn needed(&self, leader: Vote<NodeId>, now: Instant) -> Vec<u64> {
        // Transfers first: one that ends meanwhile has been noted as an acknowledgement by then.
        let mut needed: Vec<u64> = {
            let transfers = lock(&self.transfers);
            let running = transfers.iter().filter_map(Weak::upgrade);
            running.map(|next| *next).collect()
        };
        for known in lock(&self.members).values() {
            if known.leader == leader && now.saturating_duration_since(known.at) < RESPONSIVE_FOR {
                needed.push(known.last.index + 1);
            }
        }
        needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    fn id(index: u64) -> Option<LogId> {
        Some(LogId::new(CommittedLeaderId::new(1, 1), index))
    }

    #[test]
    fn an_entry_counts_as_lost_only_if_acknowledged_to_the_same_leader() {
        let (leader, next) = (Vote::new_committed(1, 1), Vote::new_committed(2, 1));
        let acknowledged = Acknowledged::default();
        assert!(!acknowledged.is_lost(2, leader, id(0)));
        acknowledged.note(2, leader, id(5));
        acknowledged.note(2, leader, id(3));
        acknowledged.note(2, leader, None);
        assert!(acknowledged.is_lost(2, leader, id(5)));
        assert!(!acknowledged.is_lost(2, leader, id(6)) && !acknowledged.is_lost(2, leader, None));
        assert!(!acknowledged.is_lost(3, leader, id(5)) && !acknowledged.is_lost(2, next, id(5)));
        acknowledged.note(2, next, id(4));
        assert!(!acknowledged.is_lost(2, next, id(5)) && acknowledged.is_lost(2, next, id(4)));
    }

    #[test]
    fn a_majority_counts_only_voters_that_gave_this_leader_the_entry() {
        let (leader, entry) = (Vote::new_committed(2, 1), id(5).unwrap());
        let acknowledged = Acknowledged::default();
        let voters = openraft::Membership::new(vec![(1..=5).collect()], ());
        acknowledged.set_membership(&Arc::new(Membership::new(None, voters)));
        acknowledged.note(2, leader, id(6));
        acknowledged.note(3, leader, id(4));
        acknowledged.note(4, Vote::new_committed(1, 1), id(5));
        acknowledged.note(6, leader, id(5));
        assert!(!acknowledged.has_majority(leader, entry));
        acknowledged.note(3, leader, id(5));
        assert!(acknowledged.has_majority(leader, entry));
    }

    #[test]
    fn a_dead_member_and_an_ended_transfer_need_no_entries() {
        let leader = Vote::new_committed(1, 1);
        let acknowledged = Acknowledged::default();
        acknowledged.note(2, leader, id(5));
        let pin = acknowledged.pin_after(id(9));
        let later = Instant::now() + RESPONSIVE_FOR;
        assert_eq!(acknowledged.needed(leader, Instant::now()), [10, 6]);
        assert_eq!(acknowledged.needed(leader, later), [10]);
        drop(pin);
        assert!(acknowledged.needed(leader, later).is_empty());
    }
}
