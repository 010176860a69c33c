//! Commands that all members reject, and that only one does.

use super::*;

static STOPPED: Mutex<Vec<ServerId>> = Mutex::new(Vec::new());

fn recording_stops(options: RaftOptions) -> RaftOptions {
    let server = options.server;
    RaftOptions {
        fatal: Arc::new(move |_| STOPPED.lock().unwrap().push(server)),
        ..steady(options)
    }
}

/// Runs two rounds of reports, and returns the members that have stopped.
async fn compare(group: &Group) -> Vec<ServerId> {
    for node in group.nodes.values().chain(group.nodes.values()) {
        node.raft.check_peers().await.unwrap();
    }
    STOPPED.lock().unwrap().clone()
}

#[test]
fn only_a_member_that_rejects_a_command_alone_stops() {
    simulate(async || {
        let group = Group::of_three(recording_stops).await;
        let leader = group.leader().await;
        assert_eq!(compare(&group).await, []);
        assert!(group.raft(leader).member_warnings().is_empty());

        propose(&group.raft(leader), "rejected").await;
        assert_eq!(compare(&group).await, []);
        for id in ids(1..=3) {
            group.wait_for(id, "rejected", 1).await;
        }
        assert_eq!(compare(&group).await, []);
        assert_eq!(group.raft(leader).member_warnings().len(), 1);

        let mut alone = Batch::new();
        alone.put(Family::Inodes, "rejected", 2u32.to_be_bytes().to_vec());
        group.kv(leader).write(&alone).unwrap();
        assert_eq!(compare(&group).await, [leader]);
        group.stop().await;
    });
}
