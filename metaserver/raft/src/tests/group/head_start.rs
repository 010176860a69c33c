//! The followers sync an entry while the leader does, and a power cut in between breaks nothing.

use super::*;
use crate::SYNCED;
use quarry_common::task::poll_once;
use std::pin::pin;
use std::task::Poll;

#[test]
fn a_leader_that_loses_an_entry_which_it_has_sent_does_not_reuse_its_id() {
    simulate(async || {
        let group = Group {
            with: steady,
            rejoins: true,
            ..Group::new().await
        };
        let mut group = group.found().await;
        group.leader().await;
        group.settle().await;
        let old = group.leader().await;
        let (raft, followers) = (group.raft(old), group.followers(old));
        assert_eq!(propose(&raft, "acknowledged").await, 1);
        let log = &raft.timer.end;
        group.until(|| log.ready_streams() == 2).await;
        let (end, term) = (log.get(), raft.metrics().term);

        let stall = log.stall().await;
        let proposer = Arc::clone(&raft);
        let proposal = tokio::spawn(async move { proposer.propose("unsynced".into()).await });
        for id in &followers {
            group.until(|| group.raft(*id).timer.end.get() > end).await;
        }
        assert_eq!(log.get(), end);
        assert_eq!(count(group.kv(old).as_ref(), "unsynced"), 0);
        assert!(!matches!(poll_once(pin!(proposal)), Poll::Ready(Ok(Ok(_)))));

        // The copy is the disk after a power cut. Without `synced`, it is not recognized as a copy.
        group.wires.cut_off(old);
        let disk = group.dir.path().join("disk");
        copy_as_killed(&group.dir(old), &disk);
        std::fs::remove_file(disk.join(SYNCED)).unwrap();
        drop(stall);
        for id in ids(1..=3) {
            group.kill(id).await;
        }
        std::fs::remove_dir_all(group.dir(old)).unwrap();
        std::fs::rename(&disk, group.dir(old)).unwrap();

        // Like the first release, these members would resume a stored leadership.
        group.rejoins = false;
        group.with = |options| options;
        group.restart(old).await;
        assert!(!group.raft(old).metrics_now().vote.committed);
        for id in followers {
            group.restart(id).await;
        }
        let next = group.leader().await;
        assert!(group.raft(next).metrics().term > term);
        for id in ids(1..=3) {
            group.wait_for(id, "acknowledged", 1).await;
            group.wait_for(id, "unsynced", 1).await;
        }
        group.stop().await;
    });
}
