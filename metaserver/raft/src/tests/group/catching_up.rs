//! A new member catches up while the leader takes further snapshots.

use super::*;

const NEW: ServerId = ServerId(4);

/// Commits enough entries for a purge, and takes a snapshot.
async fn write_and_snapshot(leader: &Raft, command: &str) {
    for _ in 0..70 {
        propose(leader, command).await;
    }
    leader.snapshot().await.unwrap();
}

/// Adds a member to a group of one, and holds its first snapshot back while the leader takes three more. Returns
/// whether that first snapshot was enough.
async fn catches_up_with_one_snapshot(with: fn(RaftOptions) -> RaftOptions) -> bool {
    let mut group = Group {
        with,
        ..Group::new().await
    };
    let first = ServerId(1);
    let address = group.invite(first).await;
    group.restart(first).await;
    let leader = group.raft(first);
    leader.init(&[(first, address)]).await.unwrap();
    group.leader().await;
    let told_of = group.addresses.clone();
    let address = group.invite(NEW).await;
    leader.add_member(NEW, address).await.unwrap();
    write_and_snapshot(&leader, "before").await;
    group.until(|| leader.metrics().purged.is_some()).await;
    let sent = leader.metrics().snapshot;

    group.wires.cut_off(NEW);
    group.start(NEW, told_of).await.unwrap();
    let new = group.raft(NEW);
    let permit = new.arrivals.begin().await;
    group.wires.heal(NEW);
    group.until(|| permit.is_replaced()).await;
    for _ in 0..3 {
        write_and_snapshot(&leader, "meanwhile").await;
    }
    drop(permit);
    group.wait_for(NEW, "meanwhile", 210).await;
    let installed = new.machine().unwrap().snapshot_end().map(|last| last.index);
    // The log is not kept for ever.
    write_and_snapshot(&leader, "after").await;
    group.until(|| leader.metrics().purged > Some(270)).await;
    group.stop().await;
    installed == sent
}

#[test]
fn the_log_after_a_snapshot_is_kept_while_it_is_sent() {
    simulate(async || {
        let with = |options| RaftOptions {
            kept_entries: 0,
            ..options
        };
        assert!(catches_up_with_one_snapshot(with).await);
    });
}

#[test]
fn a_log_beyond_its_budget_is_purged_and_the_member_gets_another_snapshot() {
    simulate(async || {
        let with = |options| RaftOptions {
            kept_entries: 0,
            kept_len_max: 100,
            ..options
        };
        assert!(!catches_up_with_one_snapshot(with).await);
    });
}
