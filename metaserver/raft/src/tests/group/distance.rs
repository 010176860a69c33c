//! Groups whose members are far apart, or have different timeouts.

use super::*;

/// Proposes a command until it is acknowledged. On a busy computer the leader may change meanwhile.
async fn commit(group: &Group, command: Bytes) -> ServerId {
    let begun = Instant::now();
    loop {
        let leader = group.leader().await;
        match group.raft(leader).propose(command.clone()).await {
            Ok(_) => return leader,
            Err(error) => assert!(begun.elapsed() < LONG, "{error}"),
        }
    }
}

async fn elects_serves_and_fails_over(mut group: Group) {
    commit(&group, "before".into()).await;
    // This takes many round trips on a new connection.
    commit(&group, vec![7; 1 << 20].into()).await;
    group.settle().await;
    group.kill(group.leader().await).await;
    let next = commit(&group, "after".into()).await;
    assert!(count(group.kv(next).as_ref(), "before") > 0);
    group.stop().await;
}

#[test]
fn the_defaults_work_at_a_round_trip_of_110_ms() {
    simulate(async || {
        let group = Group::started(|options| options, Duration::from_millis(55)).await;
        elects_serves_and_fails_over(group).await;
    });
}

#[test]
fn the_defaults_work_at_110_ms_each_way() {
    simulate(async || {
        let group = Group::started(|options| options, Duration::from_millis(110)).await;
        elects_serves_and_fails_over(group).await;
    });
}

#[test]
fn an_idle_distant_leader_keeps_its_term() {
    simulate(async || {
        let group = Group::started(|options| options, Duration::from_millis(110)).await;
        let leader = group.raft(commit(&group, "x".into()).await);
        let term = leader.metrics().term;
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(group.raft(group.leader().await).metrics().term, term);
        // A stall raises the estimate of the round trip for a few heartbeats.
        group.until(|| leader.election_obstacle().is_none()).await;
        group.stop().await;
    });
}

#[test]
fn members_with_different_timeouts_form_a_group() {
    simulate(async || {
        let with = |options: RaftOptions| RaftOptions {
            timing: match options.server.0 {
                1 => Timing::from_millis(1_000, 3_000).unwrap(),
                2 => Timing::from_millis(20, 1_500).unwrap(),
                _ => Timing::default(),
            },
            ..options
        };
        elects_serves_and_fails_over(Group::started(with, Duration::ZERO).await).await;
    });
}
