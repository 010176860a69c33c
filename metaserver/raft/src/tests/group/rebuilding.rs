//! Members whose directories were rolled back, moved or set aside.

use super::lost_logs::copy;
use super::*;
use crate::{Decision, Rebuilder, SYNCED};

impl Group {
    /// Lets every running member exchange reports until `is_done`.
    async fn check_peers_until(&self, is_done: impl Fn() -> bool) {
        let begun = Instant::now();
        while !is_done() {
            for node in self.nodes.values() {
                node.raft.check_peers().await.unwrap();
            }
            assert!(begun.elapsed() < LONG, "{}", self.report());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Proposes until a leader acknowledges, and returns the command that it acknowledged.
    async fn commit(&self, leader: ServerId, name: &str) -> String {
        let (raft, begun) = (self.raft(leader), Instant::now());
        let mut number = 0;
        loop {
            number += 1;
            let command = format!("{name}{number}");
            match raft.propose(Bytes::from(command.clone())).await {
                Ok(_) => return command,
                Err(error) => assert!(begun.elapsed() < LONG, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Replaces the directory of a stopped member by a copy of `from`.
    fn replace_dir(&self, id: ServerId, from: &Path) {
        std::fs::remove_dir_all(self.dir(id)).unwrap();
        copy(from, &self.dir(id));
    }
}

/// How a rollback shows.
#[derive(PartialEq)]
enum Evidence {
    /// The files are a copy.
    Copy,
    /// Only another member remembers more, as after the rollback of a virtual machine.
    Peer,
}

async fn a_rolled_back_member_does_not_vote_an_entry_away(evidence: Evidence) {
    let mut group = Group::of_three(|options| options).await;
    let victim = group.followers(group.leader().await)[0];
    let old = group.dir.path().join("old");
    group.kill(victim).await;
    copy(&group.dir(victim), &old);
    group.restart(victim).await;
    let leader = group.leader_of(&group.followers(victim)).await;
    let lagging = ids(1..=3)
        .find(|id| ![leader, victim].contains(id))
        .unwrap();
    if evidence == Evidence::Peer {
        std::fs::remove_file(old.join(SYNCED)).unwrap();
        let seen = group.commit(leader, "w").await;
        group.wait_for(victim, &seen, 1).await;
        let (applied, witness) = (group.raft(leader).metrics().applied, group.raft(lagging));
        let knows = || witness.acknowledged.held(victim.0.into()) >= applied;
        group.check_peers_until(knows).await;
    }
    group.wires.cut_off(lagging);
    let agreed = group.commit(leader, "x").await;
    group.kill(victim).await;
    group.kill(leader).await;
    group.replace_dir(victim, &old);
    group.restart(victim).await;
    // As `Raft::rejoin` does.
    group.raft(victim).eligibility.await_check();
    group.wires.heal(lagging);
    let raft = group.raft(victim);
    group.check_peers_until(|| raft.eligibility.is_new()).await;
    raft.check_peers().await.unwrap();
    assert_eq!(raft.warnings().len(), 1);
    // The two are a majority, and neither has the entry.
    group.assert_no_leader().await;
    group.restart(leader).await;
    group.wait_for(victim, &agreed, 1).await;
    group.settle().await;
    assert!(raft.warnings().is_empty());
    group.stop().await;
}

#[test]
fn an_older_copy_of_a_directory_does_not_vote() {
    simulate(async || {
        a_rolled_back_member_does_not_vote_an_entry_away(Evidence::Copy).await;
    });
}

#[test]
fn a_rollback_that_only_another_member_can_tell_does_not_vote() {
    simulate(async || {
        a_rolled_back_member_does_not_vote_an_entry_away(Evidence::Peer).await;
    });
}

#[test]
fn a_group_whose_directories_were_all_moved_elects_a_leader() {
    simulate(async || {
        let mut group = Group::of_three(|options| options).await;
        let agreed = group.commit(group.leader().await, "x").await;
        for id in ids(1..=3) {
            group.kill(id).await;
        }
        for id in ids(1..=3) {
            let moved = group.dir.path().join(format!("moved-{id}"));
            copy(&group.dir(id), &moved);
            group.replace_dir(id, &moved);
            group.restart(id).await;
            assert!(group.raft(id).eligibility.is_new());
        }
        let all_vote = || ids(1..=3).all(|id| !group.raft(id).eligibility.is_new());
        group.check_peers_until(all_vote).await;
        for id in ids(1..=3) {
            group.wait_for(id, &agreed, 1).await;
        }
        group.stop().await;
    });
}

#[test]
fn a_member_of_a_group_of_two_is_rebuilt() {
    simulate(async || {
        let mut group = Group::of_three(|options| options).await;
        remove(&mut group, ServerId(3)).await;
        let victim = group.leader().await;
        let agreed = group.commit(victim, "x").await;
        group.kill(victim).await;
        let endpoint = group.endpoint(&group.name(victim));
        let network = Network::over(endpoint.offering(Revision::LATEST));
        let mut rebuilder = Rebuilder::new(
            &group.dir(victim),
            (victim, ShardId::FIRST),
            group.addresses.clone(),
        );
        let begun = Instant::now();
        while rebuilder.ask(&network).await != Decision::Rebuild {
            assert!(begun.elapsed() < LONG, "{}", group.report());
        }
        endpoint.close("done").await;
        assert!(rebuilder.begin().unwrap().join("log/CURRENT").exists());
        group.restart(victim).await;
        let raft = group.raft(victim);
        assert!(raft.is_rebuilding());
        group.check_peers_until(|| !raft.is_rebuilding()).await;
        group.wait_for(victim, &agreed, 1).await;
        group.stop().await;
    });
}
