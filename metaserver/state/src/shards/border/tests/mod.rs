//! Tests of remote entries, shadows and steps.

mod cluster;

use crate::dispatch::lowering::lower_schedule;
use crate::engine::history;
use crate::format::step::Run;
use crate::namespace::placement::keep_local;
use crate::namespace::retired_directories::is_retired;
use crate::ops::purge::purge;
use crate::testing::{World, refusal, root};
use cluster::Cluster;
use quarry_common::Code;
use quarry_common::ids::{FileOffset, InodeId, ShardId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{
    CloneRange, Contents, Op, OpReply, PLACEMENT_SPREAD, PLACEMENT_XATTR, Plan, Publish,
    RenameMode, SetAttr, SnapshotChange, View, When, XattrMode,
};

const ROOT: InodeId = InodeId::ROOT;

type Name<'a> = (InodeId, &'a str);

fn moved((from, from_name): Name<'_>, (to, to_name): Name<'_>, mode: RenameMode) -> Op {
    Op::Rename {
        from,
        from_name: from_name.into(),
        to,
        to_name: to_name.into(),
        mode,
    }
}

fn rename(from: Name<'_>, to: Name<'_>) -> Op {
    moved(from, to, RenameMode::Replace)
}

fn unlink(parent: InodeId, name: &str) -> Op {
    let name = name.into();
    Op::Unlink { parent, name }
}

fn rmdir(parent: InodeId, name: &str) -> Op {
    let name = name.into();
    Op::Rmdir { parent, name }
}

fn remove_tree(parent: InodeId, name: &str) -> Op {
    Op::RemoveTree {
        parent,
        name: name.into(),
        snapshots: false,
    }
}

fn link(inode: InodeId, parent: InodeId, name: &str) -> Op {
    Op::Link {
        inode,
        parent,
        name: name.into(),
    }
}

fn undelete((dir, name): Name<'_>, at: Version, to: InodeId) -> Op {
    Op::Undelete {
        dir,
        name: name.into(),
        at,
        to,
        to_name: name.into(),
    }
}

fn keep_for(dir: InodeId, seconds: u32) -> Op {
    let seconds = Some(seconds);
    Op::SetUndelete { dir, seconds }
}

fn truncate(inode: InodeId) -> Op {
    let set = SetAttr {
        size: Some(0),
        ..SetAttr::default()
    };
    Op::SetAttr { inode, set }
}

fn change_snapshot(dir: InodeId, at: Version, change: SnapshotChange) -> Op {
    Op::ChangeSnapshot { dir, at, change }
}

fn snapshots(cluster: &Cluster, shard: u32, dir: InodeId) -> Vec<Version> {
    let all = history::list(cluster.state(shard), dir, Version(0), usize::MAX).unwrap();
    all.into_iter().map(|(at, _)| at).collect()
}

#[test]
fn only_what_crosses_a_border_needs_a_transaction() {
    let mut cluster = Cluster::new();
    let top = cluster.mkdir(ROOT, "top", 0);
    let far = cluster.mkdir(top, "far", 1);
    assert_eq!(far.shard(), ShardId(1));
    assert_eq!(cluster.shadowed_by(ROOT), [1]);
    assert!(cluster.find(1, top).unwrap().is_shadow());
    assert_eq!(cluster.record(top).attr(top, None).device, 0);
    let at = cluster.snapshot(top, "s");
    cluster.put(far, "f", b"x");
    let take = |dir| Op::TakeSnapshot {
        dir,
        name: "t".into(),
    };
    for op in [
        rename((ROOT, "top"), (ROOT, "other")),
        rename((top, "far"), (top, "other")),
        rename((far, "f"), (top, "f")),
        rmdir(top, "far"),
        keep_for(top, 5),
        take(top),
        change_snapshot(top, at, SnapshotChange::Delete),
        undelete((top, "gone"), at, top),
    ] {
        assert_eq!(cluster.local(&op), None, "{op:?}");
    }
    for op in [
        rename((far, "f"), (far, "g")),
        unlink(far, "g"),
        keep_for(far, 5),
        take(far),
        change_snapshot(top, at, SnapshotChange::Hold("backup".into())),
    ] {
        assert!(matches!(cluster.local(&op), Some(Ok(_))), "{op:?}");
    }
}

#[test]
fn an_id_of_a_shard_that_does_not_exist_is_stale() {
    let mut world = World::in_memory();
    let nowhere = InodeId::new(ShardId(1).slot(), 16);
    assert_eq!(refusal(world.op(&root(), truncate(nowhere))), Code::Stale);
}

#[test]
fn usage_follows_a_shadowed_directory_and_only_its_owner_counts_it() {
    let mut cluster = Cluster::new();
    let (a, b) = (cluster.mkdir(ROOT, "a", 0), cluster.mkdir(ROOT, "b", 2));
    let middle = cluster.mkdir(a, "middle", 0);
    let leaf = cluster.mkdir(middle, "leaf", 1);
    cluster.put(leaf, "f", b"12345");
    cluster.run(rename((a, "middle"), (b, "m"))).unwrap();
    assert_eq!(cluster.shadowed_by(b), [0, 1]);
    let sums = |dir| {
        [0, 1, 2].map(|shard| {
            let usage = cluster.usage(shard, dir);
            (usage.bytes, usage.directories)
        })
    };
    assert_eq!(sums(a), [(0, 0); 3]);
    assert_eq!(sums(b), [(0, 1), (5, 1), (0, 0)]);
    assert_eq!(cluster.find(1, middle).unwrap().name, b"m");
}

#[test]
fn a_snapshot_keeps_a_file_whose_foreign_ancestor_has_left_it() {
    let mut cluster = Cluster::new();
    let (a, b) = (cluster.mkdir(ROOT, "a", 0), cluster.mkdir(ROOT, "b", 0));
    let middle = cluster.mkdir(a, "middle", 0);
    let leaf = cluster.mkdir(middle, "leaf", 1);
    let file = cluster.put(leaf, "f", b"12345");
    cluster.mkdir(b, "other", 1);
    let (of_a, of_b) = (cluster.snapshot(a, "s"), cluster.snapshot(b, "s"));
    let exchange = moved((a, "middle"), (b, "other"), RenameMode::Exchange);
    cluster.run(exchange).unwrap();
    cluster.run(truncate(file)).unwrap();
    assert_eq!(cluster.in_snapshot((a, of_a), file).unwrap().size, 5);
    assert_eq!(cluster.in_snapshot((b, of_b), file), None);

    let delete = change_snapshot(a, of_a, SnapshotChange::Delete);
    cluster.run(delete).unwrap();
    cluster.purge();
    assert!(snapshots(&cluster, 1, a).is_empty());
    assert_eq!(cluster.in_snapshot((a, of_a), file), None);
}

#[test]
fn a_schedule_spares_a_held_snapshot_in_every_shard() {
    let mut cluster = Cluster::new();
    let dir = cluster.mkdir(ROOT, "d", 0);
    let before_shadow = cluster.snapshot(dir, "first");
    cluster.mkdir(dir, "far", 1);
    let (held, old) = (cluster.snapshot(dir, "held"), cluster.snapshot(dir, "old"));
    let hold = change_snapshot(dir, held, SnapshotChange::Hold("backup".into()));
    cluster.run(hold).unwrap();
    let plan = Plan {
        when: When::Every(60),
        keep: "1h".into(),
        backup: None,
        keep_backups: None,
    };
    let Ok(OpReply::Schedule(schedule)) = cluster.run(Op::AddSchedule { dir, plan }) else {
        panic!("the schedule was not added");
    };
    let run = Run {
        ran_for: Nanos(0),
        name: "auto".into(),
        drop: vec![before_shadow, held, old],
    };
    let planned = cluster.dry_run(|txn| lower_schedule(txn, (dir, schedule.number), &run));
    cluster.commit(&planned.unwrap().0).unwrap();
    for shard in [0, 1] {
        assert_eq!(snapshots(&cluster, shard, dir), [held, cluster.version]);
    }
}

#[test]
fn links_and_shared_chunks_stay_within_a_shard() {
    let mut cluster = Cluster::new();
    let (near, far) = (
        cluster.mkdir(ROOT, "near", 0),
        cluster.mkdir(ROOT, "far", 1),
    );
    cluster.run(keep_for(near, 60)).unwrap();
    let (file, other) = (
        cluster.put(near, "a", b"x"),
        cluster.put(far, "other", b"y"),
    );
    cluster.run(link(file, near, "b")).unwrap();
    let clone = Op::Clone(CloneRange {
        view: View::Live,
        from: file,
        from_offset: FileOffset(0),
        len: 1,
        to: other,
        to_offset: FileOffset(0),
    });
    for op in [link(file, far, "c"), rename((near, "a"), (far, "a")), clone] {
        assert_eq!(refusal(cluster.run(op)), Code::CrossDevice);
    }
    cluster.run(unlink(near, "b")).unwrap();
    cluster.run(rename((near, "a"), (far, "a"))).unwrap();
    let at = cluster.removed_at(0, near, "b").unwrap();
    for op in [link(file, near, "c"), undelete((near, "b"), at, near)] {
        assert_eq!(refusal(cluster.run(op)), Code::CrossDevice);
    }
    assert_eq!(cluster.record(file).links, 1);
}

#[test]
fn an_unnamed_file_replaces_a_file_of_a_third_shard() {
    let mut cluster = Cluster::new();
    cluster.run(keep_for(ROOT, 60)).unwrap();
    let (one, two) = (cluster.mkdir(ROOT, "one", 1), cluster.mkdir(ROOT, "two", 2));
    let old = cluster.put(two, "f", b"old");
    cluster.run(rename((two, "f"), (ROOT, "f"))).unwrap();
    let mode = 0o600.into();
    let new = cluster.make(Op::CreateUnnamed { parent: one, mode });
    let file = Publish {
        parent: ROOT,
        name: "f".into(),
        mode: 0o640.into(),
        mtime: Some(Nanos(7)),
        replace: true,
        xattrs: vec![("user.a".into(), "b".into())],
        contents: Contents::Unnamed(new),
    };
    assert_eq!(cluster.make(Op::Publish(file)), new);
    let record = cluster.record(new);
    assert_eq!((record.parent, record.mode), (ROOT, 0o640));
    assert_eq!((record.mtime, record.xattr_names_len), (Nanos(7), 7));
    assert_eq!(cluster.usage(2, ROOT).removed, 3);

    let at = cluster.removed_at(2, ROOT, "f").unwrap();
    assert_eq!(cluster.make(undelete((ROOT, "f"), at, one)), old);
    assert_eq!(cluster.usage(2, one).bytes, 3);
}

#[test]
fn below_level_4_a_tree_is_removed_in_one_step_only_if_it_lies_in_one_shard() {
    let mut cluster = Cluster::new();
    cluster.run(keep_for(ROOT, 60)).unwrap();
    let top = cluster.mkdir(ROOT, "top", 0);
    let far = cluster.mkdir(top, "far", 1);
    let file = cluster.put(far, "f", b"12345");
    cluster.put(top, "near", b"x");
    assert_eq!(
        refusal(cluster.run(remove_tree(ROOT, "top"))),
        Code::NotSupported
    );

    cluster.run(remove_tree(top, "far")).unwrap();
    assert_eq!(cluster.usage(1, ROOT).removed, 5);
    let into_removed = rename((top, "near"), (far, "near"));
    assert_eq!(refusal(cluster.run(into_removed)), Code::NotFound);
    let at = cluster.removed_at(1, top, "far").unwrap();
    cluster.run(undelete((top, "far"), at, ROOT)).unwrap();
    assert_eq!(cluster.usage(1, ROOT).bytes, 5);

    cluster.run(remove_tree(ROOT, "far")).unwrap();
    cluster.pass_seconds(61);
    cluster.purge();
    assert_eq!((cluster.find(1, far), cluster.find(1, file)), (None, None));
}

/// Removes `/d`, which only shard 1 keeps a removed file of. Returns the directory.
fn remove_shadowed_directory(cluster: &mut Cluster) -> InodeId {
    let (dir, far) = (cluster.mkdir(ROOT, "d", 0), cluster.mkdir(ROOT, "far", 1));
    cluster.put(far, "f", b"12345");
    cluster.run(rename((far, "f"), (dir, "f"))).unwrap();
    cluster.run(keep_for(dir, 60)).unwrap();
    cluster.run(unlink(dir, "f")).unwrap();
    cluster.run(rmdir(ROOT, "d")).unwrap();
    assert_eq!(cluster.usage(1, ROOT).removed, 5);
    dir
}

#[test]
fn a_removed_directory_is_kept_for_the_removed_names_of_other_shards() {
    let mut cluster = Cluster::new();
    let dir = remove_shadowed_directory(&mut cluster);
    // Shard 0 finds the directory due before shard 1 has expired the file.
    cluster.pass_seconds(61);
    let expired = cluster.change(ShardId::FIRST, |txn| purge(txn, &[], 10, 0));
    expired.unwrap();
    let refusals = cluster.drop_shadows(0);
    assert!(matches!(&refusals[..], [error] if error.code == Code::NotEmpty));

    let at = cluster.removed_at(0, ROOT, "d").unwrap();
    cluster.run(undelete((ROOT, "d"), at, ROOT)).unwrap();
    assert!(!is_retired(cluster.state(0), dir).unwrap());
    let at = cluster.removed_at(1, dir, "f").unwrap();
    cluster.run(undelete((dir, "f"), at, dir)).unwrap();
    let usage = cluster.usage(1, ROOT);
    assert_eq!((usage.bytes, usage.removed), (5, 0));
}

#[test]
fn a_directory_is_purged_only_after_its_shadows() {
    let mut cluster = Cluster::new();
    let dir = remove_shadowed_directory(&mut cluster);
    let never_kept = cluster.mkdir(ROOT, "e", 0);
    cluster.mkdir(never_kept, "far", 2);
    cluster.run(rmdir(never_kept, "far")).unwrap();
    cluster.run(rmdir(ROOT, "e")).unwrap();
    cluster.pass_seconds(61);
    cluster.purge();
    assert_eq!(cluster.shadowed_by(dir), [1]);
    assert_eq!(cluster.shadowed_by(never_kept), [2]);

    assert!(cluster.drop_shadows(0).is_empty());
    cluster.pass_seconds(6);
    cluster.purge();
    for shard in 0..3 {
        assert_eq!(cluster.find(shard, dir), None);
        assert_eq!(cluster.find(shard, never_kept), None);
        assert_eq!(cluster.usage(shard, ROOT).removed, 0);
    }
}

#[test]
fn purging_on_request_drops_the_shadows_at_once() {
    let mut cluster = Cluster::new();
    let dir = remove_shadowed_directory(&mut cluster);
    let purge_removed = |dir, name: &str, at: Option<Version>| Op::PurgeRemoved {
        dir,
        name: name.into(),
        at: at.unwrap(),
    };
    let file = purge_removed(dir, "f", cluster.removed_at(1, dir, "f"));
    let directory = purge_removed(ROOT, "d", cluster.removed_at(0, ROOT, "d"));
    assert_eq!(refusal(cluster.run(directory.clone())), Code::NotEmpty);
    let (expectations, ops) = (Vec::new(), vec![file, directory]);
    cluster.run(Op::List { expectations, ops }).unwrap();
    assert_eq!(cluster.find(1, dir), None);
    assert_eq!(cluster.usage(1, ROOT).removed, 0);
}

#[test]
fn a_plan_that_misses_a_new_shadow_is_refused() {
    let mut cluster = Cluster::new();
    let dir = cluster.mkdir(ROOT, "d", 0);
    cluster.mkdir(dir, "one", 1);
    let name = "s".into();
    let ops = [
        rename((ROOT, "d"), (ROOT, "e")),
        Op::TakeSnapshot { dir, name },
    ];
    let plans = ops.map(|op| cluster.plan(&op).unwrap().1);
    cluster.mkdir(dir, "two", 2);
    for steps in plans {
        assert_eq!(refusal(cluster.commit(&steps)), Code::Changed);
    }
}

#[test]
fn a_shadow_of_a_directory_that_has_moved_since_the_plan_is_refused() {
    let mut cluster = Cluster::new();
    let (dir, far) = (cluster.mkdir(ROOT, "d", 0), cluster.mkdir(ROOT, "far", 1));
    cluster.put(far, "f", b"x");
    let (_, steps) = cluster.plan(&rename((far, "f"), (dir, "f"))).unwrap();
    cluster.run(rename((ROOT, "d"), (ROOT, "e"))).unwrap();
    assert_eq!(refusal(cluster.commit(&steps)), Code::Changed);
}

#[test]
fn two_renames_that_were_planned_together_form_no_loop() {
    let mut cluster = Cluster::new();
    let (a, b) = (cluster.mkdir(ROOT, "a", 1), cluster.mkdir(ROOT, "b", 2));
    // Neither rename needs a new shadow, so only the walk to the root can find the loop.
    cluster.mkdir(a, "x", 2);
    cluster.mkdir(b, "x", 1);
    let (_, first) = cluster.plan(&rename((ROOT, "a"), (b, "a"))).unwrap();
    let (_, second) = cluster.plan(&rename((ROOT, "b"), (a, "b"))).unwrap();
    cluster.commit(&first).unwrap();
    assert_eq!(refusal(cluster.commit(&second)), Code::Invalid);
}

#[test]
fn a_removal_that_misses_a_new_removed_name_is_refused() {
    let mut cluster = Cluster::new();
    let dir = cluster.mkdir(ROOT, "d", 0);
    cluster.mkdir(dir, "x", 1);
    cluster.run(rmdir(dir, "x")).unwrap();
    cluster.run(keep_for(dir, 60)).unwrap();
    let (_, steps) = cluster.plan(&rmdir(ROOT, "d")).unwrap();
    cluster.mkdir(dir, "x", 1);
    cluster.run(rmdir(dir, "x")).unwrap();
    assert_eq!(refusal(cluster.commit(&steps)), Code::Changed);
}

#[test]
fn spread_places_direct_subdirectories_in_each_shard_in_turn() {
    let mut cluster = Cluster::new();
    let inode = cluster.mkdir(ROOT, "d", 0);
    let spread = Op::SetXattr {
        inode,
        name: PLACEMENT_XATTR.into(),
        value: PLACEMENT_SPREAD.into(),
        mode: XattrMode::Set,
    };
    cluster.run(spread).unwrap();
    let mkdir = |parent, name: &str| Op::Mkdir {
        parent,
        name: name.into(),
        mode: 0o755.into(),
    };
    let mut made = ["a", "b", "c"].map(|name| cluster.make(mkdir(inode, name)));
    made.sort_unstable();
    assert_eq!(made.map(|dir| dir.shard().0), [0, 1, 2]);
    for name in ["x", "y", "z"] {
        assert_eq!(cluster.make(mkdir(made[1], name)).shard(), ShardId(1));
        let mut of_older_client = mkdir(inode, name);
        keep_local(cluster.state(0), &mut of_older_client).unwrap();
        assert_eq!(cluster.make(of_older_client).shard(), ShardId::FIRST);
    }
    let nowhere = Op::MkdirInShard {
        parent: inode,
        name: "n".into(),
        mode: 0o755.into(),
        shard: ShardId(3),
    };
    assert_eq!(refusal(cluster.run(nowhere)), Code::Invalid);
}
