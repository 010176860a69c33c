//! Tests that the cost of a snapshot depends on what changed, not on the size of the tree.

use crate::format::keys;
use crate::machine::command::Action;
use crate::testing::{World, root};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{
    Op, OpReply, Read, ReadReply, RenameMode, SetAttr, SnapshotChange,
};
use quarry_metaserver_store::Family;

/// The number of records that each snapshot operation visits, in a directory of `files` files of which three change.
fn visited(files: usize) -> [usize; 4] {
    let mut world = World::in_memory();
    let dir = world
        .mkdir(&root(), InodeId::ROOT, "dir", 0o755)
        .unwrap()
        .inode;
    let inodes: Vec<InodeId> = (0..files)
        .map(|number| world.put(dir, &number.to_string(), b"x").inode)
        .collect();
    let take = |name: &[u8]| Op::TakeSnapshot {
        dir,
        name: name.to_vec(),
    };
    let (taking, _) = world.visits(take(b"one"));
    let OpReply::Snapshot(one) = world.op(&root(), take(b"one")).unwrap() else {
        panic!("no snapshot")
    };
    let set = SetAttr {
        mode: Some(0o600),
        ..SetAttr::default()
    };
    let change = |inode| Op::SetAttr {
        inode,
        set: set.clone(),
    };
    let (changing, _) = world.visits(change(inodes[0]));
    for inode in &inodes[..3] {
        world.op(&root(), change(*inode)).unwrap();
    }
    let (comparing, reply) = world.read_visits(Read::Touched {
        dir,
        older: one.at,
        newer: None,
        after: None,
    });
    assert!(matches!(reply, ReadReply::Touched { touched, .. } if touched.len() == 3));
    let (counting, _) = world.read_visits(Read::SnapshotUsage { dir });
    [taking, changing, comparing, counting]
}

/// The number of index entries for names that were created after a snapshot.
fn new_names(world: &World) -> usize {
    let dead = world
        .dump()
        .into_iter()
        .filter(|(family, ..)| *family == Family::Dead);
    let is_one = |(_, key, _): &(Family, Vec<u8>, Vec<u8>)| {
        let (.., what) = keys::parse_dead(key).unwrap();
        keys::parse_new_name(what).unwrap().is_some()
    };
    dead.filter(is_one).count()
}

/// Editors and builds replace files constantly, and a snapshot may be kept for years.
#[test]
fn repeated_replacement_accumulates_no_history_under_an_old_snapshot() {
    let mut world = World::in_memory();
    let dir = InodeId::ROOT;
    for name in ["renamed over", "removed and made"] {
        world.put(dir, name, b"x");
    }
    let take = |world: &mut World, name: &str| {
        let name = name.as_bytes().to_vec();
        match world.op(&root(), Op::TakeSnapshot { dir, name }) {
            Ok(OpReply::Snapshot(taken)) => taken.at,
            other => panic!("{other:?}"),
        }
    };
    take(&mut world, "old");
    world.put(dir, "new", b"x");
    assert_eq!(new_names(&world), 1);
    let delete = |world: &mut World, at| {
        let change = SnapshotChange::Delete;
        world
            .op(&root(), Op::ChangeSnapshot { dir, at, change })
            .unwrap();
        while world.purge(Vec::new(), 1_000).1 {}
    };
    for hour in 0..5 {
        let before = take(&mut world, &format!("before {hour}"));
        world.put(dir, "temporary", b"x");
        let mode = RenameMode::Replace;
        world
            .rename(&root(), (dir, "temporary"), (dir, "renamed over"), mode)
            .unwrap();
        world.unlink(&root(), dir, "removed and made").unwrap();
        world.put(dir, "removed and made", b"x");
        let passing = format!("of the hour {hour}");
        world.put(dir, &passing, b"x");
        let after = take(&mut world, &format!("after {hour}"));
        delete(&mut world, before);
        world.unlink(&root(), dir, &passing).unwrap();
        assert_eq!(new_names(&world), 4, "a snapshot shows it, hour {hour}");
        delete(&mut world, after);
        assert_eq!(new_names(&world), 3, "hour {hour}");
    }
}

#[test]
fn a_snapshot_of_many_files_costs_as_much_as_one_of_few() {
    let few = visited(10);
    assert_eq!(visited(2_000), few);
    assert!(few.into_iter().all(|visited| visited < 30), "{few:?}");
}

/// The files differ in age, and the snapshots belong to two directories above them and to an unrelated one.
#[test]
fn a_deletion_under_a_thousand_snapshots_adds_less_than_a_kilobyte() {
    let mut world = World::in_memory();
    for level in 2..=4 {
        world.act(Action::RaiseFeatureLevel(level)).unwrap();
    }
    let [home, other] = ["files", "other"].map(|name| {
        world
            .mkdir(&root(), InodeId::ROOT, name, 0o755)
            .unwrap()
            .inode
    });
    let mut files = Vec::new();
    for hour in 0..500 {
        if hour % 5 == 0 {
            files.push(world.put(home, &files.len().to_string(), b"x").inode);
        }
        for dir in [InodeId::ROOT, home, other] {
            let name = format!("hour {hour}").into_bytes();
            world.op(&root(), Op::TakeSnapshot { dir, name }).unwrap();
        }
    }
    let size = |world: &World| -> usize {
        let records = world.dump().into_iter();
        records.map(|(_, key, value)| key.len() + value.len()).sum()
    };
    let before = size(&world);
    for number in 0..files.len() {
        world.unlink(&root(), home, &number.to_string()).unwrap();
    }
    let unlinked = size(&world);
    world.purge(files.clone(), 10_000);
    let left = world.kv.get(Family::Inodes, &keys::inode(files[99]));
    assert_eq!(left, Ok(None));
    let added = [unlinked, size(&world)].map(|after| (after - before) / files.len());
    assert!(added.iter().all(|bytes| *bytes < 1_000), "{added:?}");
}
