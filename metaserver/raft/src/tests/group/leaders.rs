//! Failover when a leader dies, is partitioned or cannot receive: which member takes over, how quickly, and which
//! pre-votes are granted.

use super::forged_requests::Forger;
use super::*;
use crate::transport::wire::{RaftCall, RaftReply};
use crate::types::node_id;
use openraft::Vote;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};

/// An upper bound on the failover time.
const FAILOVER: Duration = Duration::from_secs(3);

#[test]
fn a_failover_takes_under_three_seconds_and_loses_no_acknowledged_command() {
    simulate(async || {
        let mut group = Group::of_three(|options| options).await;
        let (mut answered, mut failovers) = (Vec::new(), Vec::new());
        for round in 0..4 {
            let leader = group.leader().await;
            let rafts = group.nodes.values().map(|node| Arc::clone(&node.raft));
            let writer = Writer::start(rafts.collect(), ["a", "b", "c", "d"][round]);
            let applied = || group.raft(leader).metrics().applied;
            let enough = applied().map(|index| index + 20);
            group.until(|| applied() >= enough).await;
            // The leader dies during writes.
            group.wires.cut_off(leader);
            let died = Instant::now();
            let rest = group.followers(leader);
            let next = group.leader_of(&rest).await;
            failovers.push(died.elapsed());
            assert_eq!(
                propose(&group.raft(next), &format!("after-{round}")).await,
                1
            );
            answered.extend(writer.stop().await);
            answered.push(format!("after-{round}"));
            group.raft(next).read_barrier().await.unwrap();
            all_applied_once(group.kv(next).as_ref(), &answered);
            group.kill(leader).await;
            group.restart(leader).await;
            // The restarted member has caught up too.
            group.wait_for(leader, &format!("after-{round}"), 1).await;
            all_applied_once(group.kv(leader).as_ref(), &answered);
        }
        assert!(answered.len() > 40, "only {} were answered", answered.len());
        // One failover may be slow on a busy computer.
        failovers.sort();
        assert!(failovers[2] < FAILOVER, "failovers took {failovers:?}");
        group.stop().await;
    });
}

/// Silence alone starts no election within 700 ms of the leader's last message, which came up to 100 ms before.
#[test]
fn a_leader_whose_port_is_closed_is_replaced_sooner() {
    simulate(async || {
        let mut failovers = Vec::new();
        for _ in 0..4 {
            let mut group = Group::of_three(|options| options).await;
            let leader = group.leader().await;
            assert_eq!(propose(&group.raft(leader), "x").await, 1);
            // A member that has never caught up does not vote.
            for id in group.followers(leader) {
                group.wait_for(id, "x", 1).await;
            }
            group.wires.cut_off(leader);
            group.wires.close(leader);
            let died = Instant::now();
            let next = group.leader_of(&group.followers(leader)).await;
            failovers.push(died.elapsed());
            assert_eq!(propose(&group.raft(next), "x").await, 2);
            group.kill(leader).await;
            group.stop().await;
        }
        // Only the fastest counts, because the machine may be busy.
        let least = failovers.into_iter().min().unwrap();
        assert!(least < Duration::from_millis(600), "{least:?}");
    });
}

#[test]
fn the_member_with_the_longer_log_is_elected() {
    simulate(async || {
        let mut group = Group::of_three(|options| options).await;
        let leader = group.leader().await;
        let [ahead, behind] = group.followers(leader)[..] else {
            panic!("three members");
        };
        group.wires.cut_off(behind);
        assert_eq!(propose(&group.raft(leader), "x").await, 1);
        group.kill(leader).await;
        group.wires.heal(behind);
        assert_eq!(group.leader().await, ahead);
        assert_eq!(propose(&group.raft(ahead), "x").await, 2);
        group.stop().await;
    });
}

#[test]
fn a_member_that_returns_from_a_partition_does_not_depose_the_leader() {
    simulate(async || {
        let group = Group::of_three(|options| options).await;
        let leader = group.leader().await;
        let away = group.followers(leader)[0];
        let term = group.raft(leader).metrics().term;
        group.wires.cut_off(away);
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(group.raft(away).metrics().term, term, "it asked for votes");
        group.wires.heal(away);
        propose(&group.raft(leader), "x").await;
        group.wait_for(away, "x", 1).await;
        assert_eq!(group.raft(leader).metrics().term, term);
        assert!(group.raft(leader).is_leader());
        group.stop().await;
    });
}

#[test]
fn a_member_that_leads_hears_a_leader_or_has_the_longer_log_refuses_pre_votes() {
    simulate(async || {
        let group = Group::of_three(|options| options).await;
        let leader = group.leader().await;
        let [asked, asks] = group.followers(leader)[..] else {
            panic!("three members");
        };
        assert_eq!(propose(&group.raft(leader), "x").await, 1);
        group.wait_for(asked, "x", 1).await;
        let forger = Forger::new(&group, &group.name(asks));
        let end = group.raft(leader).timer.end.get();
        let would_vote = async |to, end, gone| {
            let call = RaftCall::WouldVote { end, gone };
            match forger.call(&group, to, call).await {
                Ok(RaftReply::WouldVote(would_vote)) => would_vote,
                other => panic!("{other:?}"),
            }
        };
        // Otherwise the running election would prevent every vote.
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(!would_vote(asked, end, None).await);
        assert!(!would_vote(asked, end, Some(node_id(leader))).await);
        assert!(!would_vote(leader, end, None).await);
        for id in [asked, asks] {
            group.raft(id).timer.allow(false);
        }
        group.wires.cut_off(leader);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(would_vote(asked, end, None).await);
        assert!(!would_vote(asked, None, None).await, "its log is shorter");
        assert!(!would_vote(leader, end, None).await);
        // A leader of an earlier term is ignored.
        let term = group.raft(asked).metrics().term;
        let past = AppendEntriesRequest {
            vote: Vote::new_committed(term - 1, node_id(asks)),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let answer = forger.call(&group, asked, RaftCall::Append(past)).await;
        let Ok(RaftReply::Append(AppendEntriesResponse::HigherVote(_))) = answer else {
            panic!("{answer:?}");
        };
        assert!(would_vote(asked, end, None).await);
        // A member that has just voted waits for the result.
        let vote = VoteRequest::new(Vote::new(term + 1, node_id(asks)), end);
        let answer = forger.call(&group, asked, RaftCall::Vote(vote)).await;
        let Ok(RaftReply::Vote(VoteResponse {
            vote_granted: true, ..
        })) = answer
        else {
            panic!("{answer:?}");
        };
        assert!(!would_vote(asked, end, None).await);
        group.stop().await;
    });
}

#[test]
fn a_leader_that_is_cut_off_answers_no_read_and_confirms_no_command() {
    simulate(async || {
        let group = Group::of_three(|options| options).await;
        let old = group.leader().await;
        let cut_off = group.raft(old);
        assert_eq!(propose(&cut_off, "x").await, 1);
        group.wires.cut_off(old);
        let asked = {
            let raft = Arc::clone(&cut_off);
            tokio::spawn(async move { raft.propose(Bytes::from("lost")).await })
        };
        // It answers no request, before or after the others elect a leader.
        let rest = group.followers(old);
        let next = {
            let next = async {
                let next = group.leader_of(&rest).await;
                assert_eq!(propose(&group.raft(next), "x").await, 2);
                next
            };
            tokio::pin!(next);
            loop {
                tokio::select! {
                    next = &mut next => break next,
                    read = cut_off.read_barrier() => {
                        let error = read.expect_err("a read was answered");
                        assert!([Code::Unreachable, Code::NotLeader].contains(&error.code), "{error}");
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                }
            }
        };
        assert!(cut_off.read_barrier().await.is_err());
        assert_eq!(
            count(group.kv(old).as_ref(), "x"),
            1,
            "it knows nothing of it"
        );
        assert!(!cut_off.is_leader(), "it has noticed");
        assert!(cut_off.leader().is_none());
        let error = asked.await.unwrap().unwrap_err();
        assert_eq!(error.code, Code::Disconnected, "{error}");

        group.wires.heal(old);
        group.wait_for(old, "x", 2).await;
        let error = cut_off.propose(Bytes::from("x")).await.unwrap_err();
        assert_eq!(error.code, Code::NotLeader, "{error}");
        assert_eq!(
            quarry_common::wire::meta::leader_named(&error).map(|(id, _)| id),
            Some(next)
        );
        assert_eq!(count(group.kv(next).as_ref(), "lost"), 0);
        group.stop().await;
    });
}

/// A deaf leader's heartbeats still arrive and suppress elections, so it must close its connections before they time out.
#[test]
fn a_leader_that_cannot_receive_is_replaced_soon() {
    simulate(async || {
        let group = Group::of_three(|options| options).await;
        let old = group.leader().await;
        assert_eq!(propose(&group.raft(old), "x").await, 1);
        group.wires.deafen(old);
        let begun = Instant::now();
        let next = group.leader_of(&group.followers(old)).await;
        let took = begun.elapsed();
        assert!(took < FAILOVER * 2, "another one leads after {took:?}");
        assert_eq!(propose(&group.raft(next), "x").await, 2);
        group.wires.heal(old);
        group.wait_for(old, "x", 2).await;
        group.stop().await;
    });
}
