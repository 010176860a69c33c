//! Transfers of the leadership.

use super::*;
use crate::OPENRAFT_LEASE;

#[test]
fn the_successor_leads_after_the_lease_and_has_every_entry() {
    simulate(async || {
        let group = Group::of_three(|options| options).await;
        let writer = Writer::start(ids(1..=3).map(|id| group.raft(id)).collect(), "w");
        let (mut transfers, begun) = (0, Instant::now());
        while transfers < 3 {
            assert!(begun.elapsed() < LONG, "{}", group.report());
            let old = group.leader().await;
            let to = ServerId(old.0 % 3 + 1);
            let (leader, successor) = (group.raft(old), group.raft(to));
            let (term, asked_at) = (leader.metrics().term, Instant::now());
            if leader.transfer_leader(to).await.is_err() {
                continue;
            }
            assert!(!leader.is_leader());
            // A busy computer may let an ordinary election win.
            if group.leader().await == to && successor.metrics().term == term + 1 {
                assert!(asked_at.elapsed() >= OPENRAFT_LEASE);
                transfers += 1;
            }
        }
        let answered = writer.stop().await;
        all_applied_once(group.kv(group.leader().await).as_ref(), &answered);
        group.stop().await;
    });
}

#[test]
fn a_member_that_cannot_lead_is_refused_without_a_pause() {
    simulate(async || {
        let mut group = Group::of_three(steady).await;
        let down = group.followers(group.leader().await)[0];
        group.kill(down).await;
        let leader = group.leader().await;
        let raft = group.raft(leader);
        let term = raft.metrics().term;
        assert_eq!(raft.transfer_leader(leader).await, Ok(()));
        for (to, code) in [(down, Code::Busy), (ServerId(9), Code::NotFound)] {
            assert_eq!(raft.transfer_leader(to).await.unwrap_err().code, code);
        }
        assert_eq!(raft.metrics().term, term);
        group.stop().await;
    });
}
