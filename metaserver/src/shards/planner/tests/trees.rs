//! Removes, undeletes and purges a tree that spans shards.

use super::restores::{empty, maintain, raise_level, rename};
use super::{Cluster, ROOT};
use crate::testing::{publish, refusal, root};
use quarry_common::Code;
use quarry_common::ids::{InodeId, ShardId, Version};
use quarry_common::wire::meta::{Op, SnapshotChange};
use quarry_metaserver_state::engine::history;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::namespace::spanning_trees::bytes_elsewhere;
use quarry_metaserver_state::namespace::undelete::first;

fn run(cluster: &Cluster, op: Op) {
    cluster.op(&root(), op).unwrap();
    cluster.check();
}

/// `/t/a/b` over three shards, with a file of five bytes. Returns `a`, `b` and the file.
fn tree() -> (Cluster, [InodeId; 3]) {
    let cluster = Cluster::new(3);
    raise_level(&cluster, 4);
    let seconds = Some(100_000);
    run(&cluster, Op::SetUndelete { dir: ROOT, seconds });
    let a = cluster.mkdir(cluster.mkdir(ROOT, "t", 0), "a", 1);
    let b = cluster.mkdir(a, "b", 2);
    let file = cluster.attr_of(publish(b, b"f", b"12345")).inode;
    (cluster, [a, b, file])
}

fn remove(snapshots: bool) -> Op {
    let (parent, name) = (ROOT, "t".into());
    Op::RemoveTree {
        parent,
        name,
        snapshots,
    }
}

fn removed_at(cluster: &Cluster) -> Version {
    let (_, key) = first(&*cluster.views()[0]).unwrap().unwrap();
    keys::parse_removed(&key).unwrap().2
}

fn undelete(cluster: &Cluster) {
    let op = Op::Undelete {
        dir: ROOT,
        name: "t".into(),
        at: removed_at(cluster),
        to: ROOT,
        to_name: "t".into(),
    };
    run(cluster, op);
}

fn drop_shadows(cluster: &Cluster) {
    for shard in (0..3).map(ShardId) {
        let dropping = Box::pin(cluster.leader(shard).drop_shadows());
        cluster.block_on(dropping).unwrap();
        cluster.check();
    }
}

#[test]
fn a_tree_that_was_undeleted_when_due_gets_a_new_period() {
    let (cluster, [_, b, file]) = tree();
    run(&cluster, remove(false));
    maintain(&cluster);
    undelete(&cluster);
    run(&cluster, remove(false));
    drop_shadows(&cluster);
    undelete(&cluster);
    assert_eq!(cluster.lookup(b, "f"), Some(file));
}

#[test]
fn a_held_snapshot_in_any_shard_keeps_the_whole_tree() {
    let (cluster, [dir, ..]) = tree();
    let name = "s".into();
    run(&cluster, Op::TakeSnapshot { dir, name });
    let snapshots =
        |shard: usize| history::list(&*cluster.views()[shard], dir, Version(0), 9).unwrap();
    let at = snapshots(1)[0].0;
    let change = |change| run(&cluster, Op::ChangeSnapshot { dir, at, change });
    change(SnapshotChange::Hold("backup".into()));
    assert_eq!(refusal(cluster.op(&root(), remove(false))), Code::NotEmpty);
    assert_eq!(refusal(cluster.op(&root(), remove(true))), Code::Busy);
    change(SnapshotChange::LetGo("backup".into()));
    run(&cluster, remove(true));
    assert!(snapshots(1).is_empty() && snapshots(2).is_empty());
    empty(&cluster);
}

#[test]
fn a_purge_takes_earlier_deletions_in_all_shards_along() {
    let (cluster, [a, b, file]) = tree();
    let emptied = cluster.mkdir(a, "e", 1);
    run(&cluster, rename((b, b"f"), (emptied, b"f")));
    let (parent, name) = (emptied, "f".into());
    run(&cluster, Op::Unlink { parent, name });
    let (parent, name) = (a, "e".into());
    run(&cluster, Op::Rmdir { parent, name });
    run(&cluster, remove(false));
    let (name, at) = ("t".into(), removed_at(&cluster));
    run(
        &cluster,
        Op::PurgeRemoved {
            dir: ROOT,
            name,
            at,
        },
    );
    drop_shadows(&cluster);
    assert_eq!(cluster.record(file).removed_names, 0);
    empty(&cluster);
}

#[test]
fn an_early_purge_counts_the_bytes_of_all_shards_once() {
    let (cluster, _) = tree();
    let top = cluster.lookup(ROOT, "t").unwrap();
    let bytes = || bytes_elsewhere(&*cluster.views()[0], top).unwrap();
    run(&cluster, remove(false));
    assert_eq!(bytes(), Some(5));
    let (until, key) = first(&*cluster.views()[0]).unwrap().unwrap();
    let purge = Action::PurgeDeleted(vec![keys::expiry(until, &key)]);
    cluster.shared().worlds[0].act(purge).unwrap();
    assert_eq!(bytes(), Some(0));
    drop_shadows(&cluster);
    assert_eq!(first(&*cluster.views()[0]), Ok(None));
}

#[test]
fn a_hard_link_in_another_shard_counts_outside_the_removed_tree() {
    let (cluster, [.., inode]) = tree();
    let (parent, name) = (cluster.mkdir(ROOT, "outside", 2), "g".into());
    run(
        &cluster,
        Op::Link {
            inode,
            parent,
            name,
        },
    );
    run(&cluster, remove(false));
    assert_eq!(cluster.record(inode).parent, parent);
}
