//! Committed entries survive members whose logs are damaged, lost or truncated.

use super::*;

#[test]
fn a_damaged_log_does_not_vote_and_its_member_is_replaced() {
    simulate(async || {
        let mut group = Group::of_three(steady).await;
        let damaged = group.followers(group.leader().await)[0];
        let leader = group.leader().await;
        for i in 0..50 {
            propose(&group.raft(leader), &format!("payload {i}")).await;
        }
        group.wait_for(damaged, "payload 49", 1).await;
        group.kill(damaged).await;
        flip(&group.dir(damaged).join("log"), b"payload 20");
        let error = group
            .start(damaged, group.addresses.clone())
            .await
            .unwrap_err();
        assert_eq!(error.code, Code::ChecksumMismatch, "{error}");
        assert!(error.text.contains("must not vote"), "{error}");
        // The others continue, and the member is replaced.
        let leader = group.raft(group.leader().await);
        leader.remove_member(damaged).await.unwrap();
        add(&mut group, ServerId(4)).await;
        group.wait_for(ServerId(4), "payload 20", 1).await;
        group.stop().await;
    });
}

/// Flips a bit after a text in some file of a directory.
fn flip(dir: &Path, text: &[u8]) {
    for file in std::fs::read_dir(dir).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        let Some(at) = bytes.windows(text.len()).position(|part| part == text) else {
            continue;
        };
        bytes[at + text.len() - 1] ^= 1;
        std::fs::write(path, bytes).unwrap();
        return;
    }
    panic!("nothing to damage");
}

/// The log that a member has after losing its directory.
#[derive(PartialEq)]
enum Left {
    Nothing,
    /// The entries that a leader sent again before the member restarted.
    Part,
}

async fn check_that_committed_entries_survive(left: Left) {
    let mut group = Group::of_three(|options| options).await;
    let leader = group.leader().await;
    let [witness, lagging] = group.followers(leader)[..] else {
        panic!("three members");
    };
    assert_eq!(propose(&group.raft(leader), "w").await, 1);
    for id in [witness, lagging] {
        group.wait_for(id, "w", 1).await;
    }
    let part = group.dir.path().join("part");
    if left == Left::Part {
        group.kill(witness).await;
        copy(&group.dir(witness), &part);
        std::fs::write(part.join("new"), b"").unwrap();
        group.restart(witness).await;
    }
    group.wires.cut_off(lagging);
    // Committed by the leader and the witness, once they have reconnected.
    let begun = Instant::now();
    let mut names = (0..).map(|number| format!("x{number}"));
    let agreed = loop {
        let name = names.next().unwrap();
        let raft = group.raft(leader);
        match raft.propose(Bytes::from(name.clone())).await {
            Ok(_) => break name,
            Err(error) => assert!(begun.elapsed() < LONG, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    group.kill(witness).await;
    group.kill(leader).await;
    std::fs::remove_dir_all(group.dir(witness)).unwrap();
    if left == Left::Part {
        std::fs::rename(&part, group.dir(witness)).unwrap();
    }
    let term = group.raft(lagging).metrics().term;
    group.wires.heal(lagging);
    group.restart(witness).await;
    // The two are a majority, but would lose the entry if they elected a leader.
    group.assert_no_leader().await;
    let after = group.raft(lagging).metrics().term;
    assert_eq!(after, term, "it asked for votes though it was to get none");
    group.restart(leader).await;
    let leader = group.leader().await;
    assert_eq!(propose(&group.raft(leader), &agreed).await, 2);
    group.wait_for(witness, &agreed, 2).await;
    // The member has caught up and votes again.
    let gone = if leader == lagging { witness } else { lagging };
    group.kill(gone).await;
    assert_eq!(propose(&group.raft(group.leader().await), &agreed).await, 3);
    group.stop().await;
}

/// Copies a directory recursively.
pub(super) fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to)
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

#[test]
fn a_member_that_lost_its_directory_elects_no_leader_that_lacks_an_entry() {
    simulate(async || {
        check_that_committed_entries_survive(Left::Nothing).await;
    });
}

#[test]
fn a_member_that_has_caught_up_in_part_does_not_campaign() {
    simulate(async || {
        check_that_committed_entries_survive(Left::Part).await;
    });
}

/// How a leader brings a member up to date.
#[derive(PartialEq)]
enum Sends {
    Entries,
    Snapshot,
}

async fn check_that_a_deposed_leader_is_refused(sends: Sends) {
    let mut group = Group::of_three(|options| RaftOptions {
        kept_entries: 0,
        ..options
    })
    .await;
    let first = group.leader().await;
    assert_eq!(propose(&group.raft(first), "w").await, 1);
    if sends == Sends::Snapshot {
        let raft = group.raft(first);
        for number in 0..100 {
            propose(&raft, &format!("{number}")).await;
        }
        // The purge would stop at a lagging follower, and leave too few entries for another purge.
        for id in group.followers(first) {
            group.wait_for(id, "99", 1).await;
        }
        raft.snapshot().await.unwrap();
        group.until(|| raft.metrics().purged > Some(90)).await;
    }
    group.raft(first).read_barrier().await.unwrap();
    let last = group.raft(first).metrics().applied;
    for id in group.followers(first) {
        let begun = Instant::now();
        while group.raft(id).metrics().applied < last {
            assert!(begun.elapsed() < LONG, "{}", group.report());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    group.kill(first).await;
    let second = group.leader().await;
    let [third] = group.followers(second)[..] else {
        panic!("two members");
    };
    // Committed by the second and the third member.
    assert_eq!(propose(&group.raft(second), "x").await, 1);
    group.kill(second).await;
    group.kill(third).await;
    std::fs::remove_dir_all(group.dir(third)).unwrap();
    // The first member resumes its term, and the third has forgotten that it is over.
    group.restart(first).await;
    group.restart(third).await;
    group.assert_no_leader().await;
    group.restart(second).await;
    let leader = group.leader().await;
    assert_eq!(propose(&group.raft(leader), "y").await, 1);
    for id in ids(1..=3) {
        group.wait_for(id, "y", 1).await;
        for before in ["w", "x"] {
            assert_eq!(count(group.kv(id).as_ref(), before), 1, "{id} {before}");
        }
    }
    // The member has caught up and votes again.
    group.kill(first).await;
    assert_eq!(propose(&group.raft(group.leader().await), "z").await, 1);
    group.stop().await;
}

#[test]
fn a_member_that_lost_its_directory_does_not_follow_a_deposed_leader() {
    simulate(async || {
        check_that_a_deposed_leader_is_refused(Sends::Entries).await;
    });
}

#[test]
fn a_member_that_lost_its_directory_takes_no_snapshot_from_a_deposed_leader() {
    simulate(async || {
        check_that_a_deposed_leader_is_refused(Sends::Snapshot).await;
    });
}

/// The first member leads in one term, and the second in the next, which the third knows. Then all are killed, and the
/// second loses its directory.
async fn second_leader_lost() -> (Group, [ServerId; 3]) {
    let mut group = Group::of_three(|options| options).await;
    let first = group.leader().await;
    assert_eq!(propose(&group.raft(first), "w").await, 1);
    for id in group.followers(first) {
        group.wait_for(id, "w", 1).await;
    }
    group.kill(first).await;
    let second = group.leader().await;
    let [third] = group.followers(second)[..] else {
        panic!("two members");
    };
    assert_eq!(propose(&group.raft(second), "x").await, 1);
    group.kill(second).await;
    group.kill(third).await;
    std::fs::remove_dir_all(group.dir(second)).unwrap();
    (group, [first, second, third])
}

#[test]
fn terms_of_members_that_also_lost_their_directories_do_not_count() {
    simulate(async || {
        let (mut group, [first, second, third]) = second_leader_lost().await;
        std::fs::remove_dir_all(group.dir(third)).unwrap();
        for id in [first, second, third] {
            group.restart(id).await;
        }
        group.assert_no_leader().await;
        group.stop().await;
    });
}

#[test]
fn a_member_that_lost_its_directory_learns_a_later_term_from_the_others() {
    simulate(async || {
        let (mut group, [first, second, third]) = second_leader_lost().await;
        // Otherwise the first member would learn the later term too.
        group.wires.part(first, third);
        for id in [first, second, third] {
            group.restart(id).await;
        }
        group.assert_no_leader().await;
        group.wires.heal(first);
        let leader = group.leader().await;
        assert_eq!(propose(&group.raft(leader), "x").await, 2);
        group.wait_for(second, "x", 2).await;
        group.stop().await;
    });
}

#[test]
fn a_member_that_lost_its_directory_catches_up_with_the_current_leader() {
    simulate(async || {
        let mut group = Group::of_three(|options| options).await;
        let leader = group.leader().await;
        let [lost, other] = group.followers(leader)[..] else {
            panic!("three members");
        };
        for i in 0..50 {
            propose(&group.raft(leader), &format!("payload {i}")).await;
        }
        for id in [lost, other] {
            group.wait_for(id, "payload 49", 1).await;
        }
        group.kill(lost).await;
        std::fs::remove_dir_all(group.dir(lost)).unwrap();
        let term = group.raft(leader).metrics().term;
        group.restart(lost).await;
        group.wait_for(lost, "payload 49", 1).await;
        assert_eq!(count(group.kv(lost).as_ref(), "payload 20"), 1);
        let next = group.raft(group.leader().await);
        assert!(
            next.metrics().term > term,
            "no acknowledgement counts that is lost"
        );
        assert_eq!(propose(&next, "x").await, 1);
        group.wait_for(lost, "x", 1).await;
        drop(next);
        // The rebuilt member can now become the leader.
        group.settle().await;
        let next = group.leader().await;
        for id in group.followers(lost) {
            group.raft(id).timer.allow(false);
        }
        group.wires.cut_off(next);
        assert_eq!(group.leader_of(&group.followers(next)).await, lost);
        group.stop().await;
    });
}
