//! Restores a deleted entry, and sets a directory's undelete period.

use crate::engine::audit::{Target, Value};
use crate::engine::sharding::crossing;
use crate::engine::txn::{Actor, Txn};
use crate::engine::usage;
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::refusal::{Name, OwnerAction, Refusal, Subject};
use crate::format::removed_record::RemovedRecord;
use crate::format::{hidden, keys};
use crate::namespace::access::require_owner;
use crate::namespace::subtrees;
use crate::namespace::{depth, names, undelete};
use crate::ops::entries::rename::{check_may_hold, check_may_move};
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::OpReply;
use quarry_metaserver_store::Family;

/// Restores a removed name. The caller needs the permission to remove it, and to move it if it is restored elsewhere.
pub fn undelete(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    (from, at): (Place<'_>, Version),
    to: Place<'_>,
) -> OpResult<OpReply> {
    let directory = txn.directory(from.parent)?;
    let key = keys::removed(from.parent, from.name, at);
    let Some(removed) = txn.get::<RemovedRecord>(Family::Removed, &key)? else {
        // A removed name is stored in the shard of its inode.
        crossing::check_unshadowed(txn, &directory)?;
        let name = Name::of(from.name);
        let dir = Subject::of(&directory);
        return Err(Refusal::NothingToUndelete { name, dir }.into());
    };
    let inode = removed.inode;
    let mut record = txn.referred_inode(inode)?;
    names::check_may_remove(txn, actor, from.parent, &directory, &record)?;
    let (mut target, dentry) = names::look_up(txn, actor, to.parent, to.name)?;
    if dentry.is_some() {
        return Err(OpError::Refused(names::exists(&target, to.name)));
    }
    names::check_may_add(txn, actor, to.parent, &target)?;
    check_may_move(txn, actor, (from, to), (inode, &record))?;
    depth::check(txn, to.parent, usize::from(record.is_directory()))?;
    if record.is_directory() {
        check_may_hold(txn, to.parent, inode, from.name)?;
    }
    undelete::forget(txn, &key, &removed, &mut record)?;
    if record.is_directory() && record.links > 0 {
        let name = record.name.clone();
        let kept = Place {
            parent: hidden::kept_directory(inode.shard()),
            name: &name,
        };
        names::relocate(txn, kept, to, inode, &mut record)?;
    } else {
        names::insert(txn, to.parent, &mut target, to.name, inode, &mut record)?;
        record.orphaned_at = None;
        if record.is_directory() {
            txn.handle_moved(inode);
            usage::return_directory(txn, inode, to.parent)?;
        }
        txn.put_inode(to.parent, &mut target)?;
    }
    txn.put_inode(inode, &mut record)?;
    names::entry::record_mover(txn, actor, to)?;
    let fields = [("from", Value::Path(from))];
    txn.audit("undelete", Target::Name(to, inode), &fields);
    Ok(OpReply::Attr(txn.attr(inode, &record)?))
}

/// Sets the undelete period for future removals. Earlier ones keep their expiry times.
pub fn set_period(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    dir: InodeId,
    seconds: Option<u32>,
) -> OpResult<OpReply> {
    let mut record = txn.directory(dir)?;
    let caller = subtrees::effective(txn, actor.caller, dir)?;
    require_owner(&caller, &record, OwnerAction::SetUndelete).map_err(OpError::Refused)?;
    if dir == InodeId::ROOT && seconds.is_none() {
        return Err(Refusal::RootCannotInherit.into());
    }
    undelete::set_period(txn, dir, &mut record, seconds);
    record.ctime = txn.time();
    txn.put_inode(dir, &mut record)?;
    let period = Value::of(seconds, |seconds| Value::Number(seconds.into()));
    txn.audit(
        "set_undelete",
        Target::Directory(dir),
        &[("seconds", period)],
    );
    Ok(OpReply::Attr(txn.attr(dir, &record)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::reply::Reply;
    use crate::machine::command::Action;
    use crate::testing::consistency::faults;
    use crate::testing::{World, publish, refusal, root, user};
    use quarry_common::Code;
    use quarry_common::limits::FILE_LEN_MAX;
    use quarry_common::wire::meta::{
        Caller, Op, Read, ReadReply, Removed, RenameMode, SetAttr, View,
    };

    fn keeping(seconds: u32) -> World {
        let mut world = World::in_memory();
        let set = Op::SetUndelete {
            dir: InodeId::ROOT,
            seconds: Some(seconds),
        };
        world.op(&root(), set).unwrap();
        world
    }

    fn removed(world: &World, dir: InodeId) -> Vec<Removed> {
        match world.read(&root(), Read::Removed { dir, after: None }) {
            Ok(ReadReply::Removed(removed)) => removed,
            other => panic!("{other:?}"),
        }
    }

    fn back(
        world: &mut World,
        caller: &Caller,
        dir: InodeId,
        removed: &Removed,
    ) -> quarry_common::Result<OpReply> {
        let op = Op::Undelete {
            dir,
            name: removed.name.clone(),
            at: removed.at,
            to: dir,
            to_name: removed.name.clone(),
        };
        world.op(caller, op)
    }

    /// Returns the bytes that were freed.
    fn purge(world: &mut World, room: u64) -> u64 {
        let purge = Action::Purge {
            orphans: Vec::new(),
            records_max: 100,
            room,
        };
        match world.act(purge) {
            Ok(Reply::Collected { freed, .. }) => freed,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn every_version_of_a_file_comes_back_under_its_name() {
        let mut world = keeping(60);
        let mut inodes = Vec::new();
        for bytes in [&b"one"[..], b"two!"] {
            let OpReply::Attr(attr) = world
                .op(&root(), publish(InodeId::ROOT, b"f", bytes))
                .unwrap()
            else {
                panic!("no attributes")
            };
            inodes.push(attr.inode);
        }
        let unlink = Op::Unlink {
            parent: InodeId::ROOT,
            name: b"f".to_vec(),
        };
        world.op(&root(), unlink.clone()).unwrap();
        let kept = removed(&world, InodeId::ROOT);
        let found: Vec<InodeId> = kept.iter().map(|removed| removed.attr.inode).collect();
        assert_eq!(found, inodes);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
        back(&mut world, &root(), InodeId::ROOT, &kept[0]).unwrap();
        assert_eq!(world.stat(inodes[0]).unwrap().links, 1);
        let occupied = back(&mut world, &root(), InodeId::ROOT, &kept[1]);
        assert_eq!(refusal(occupied), Code::Exists);
        world.op(&root(), unlink).unwrap();
        let gone = back(&mut world, &root(), InodeId::ROOT, &kept[0]);
        assert_eq!(refusal(gone), Code::NotFound);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    }

    #[test]
    fn the_last_version_outlasts_the_others_however_the_period_changes() {
        const PERIODS: [u32; 3] = [0, 10, 1_000];
        for number in 0..PERIODS.len().pow(4) {
            let mut world = keeping(0);
            for level in 2..=6 {
                world.act(Action::RaiseFeatureLevel(level)).unwrap();
            }
            let dir = InodeId::ROOT;
            let mut last = None;
            for step in 0..4 {
                let seconds = Some(PERIODS[number / PERIODS.len().pow(step) % PERIODS.len()]);
                world.op(&root(), Op::SetUndelete { dir, seconds }).unwrap();
                last = Some(world.put(dir, "f", b"contents").inode);
                world.unlink(&root(), dir, "f").unwrap();
                world.time_us += 1_000_000;
            }
            for seconds in [20, 500, 476, 1, 1, 1, 1, 1] {
                world.time_us += seconds * 1_000_000;
                purge(&mut world, 0);
                let newest = removed(&world, dir).pop().map(|one| one.attr.inode);
                assert!(newest.is_none() || newest == last, "{number}");
            }
            assert_eq!(removed(&world, dir), [], "{number}");
            assert_eq!(faults(&*world.kv), Vec::<String>::new());
        }
    }

    #[test]
    fn undelete_needs_permission_to_remove_the_name() {
        let mut world = keeping(60);
        world.create(&root(), InodeId::ROOT, "f", 0o666).unwrap();
        let name = b"f".to_vec();
        let parent = InodeId::ROOT;
        world.op(&root(), Op::Unlink { parent, name }).unwrap();
        let kept = removed(&world, parent);
        let other = user(5, &[]);
        assert_eq!(
            refusal(back(&mut world, &other, parent, &kept[0])),
            Code::AccessDenied
        );
    }

    #[test]
    fn undeleting_a_directory_elsewhere_needs_permission_to_move_it() {
        let mut world = keeping(60);
        let (ann, bob) = (user(1000, &[1000]), user(5, &[5]));
        let home = world.lookup(InodeId::ROOT, "home").unwrap().inode;
        let own = world.lookup(home, "ann").unwrap().inode;
        let shared = world.mkdir(&root(), InodeId::ROOT, "shared", 0o777);
        let shared = shared.unwrap().inode;
        // One is removed as a tree, and one as an empty directory.
        for name in ["d", "e"] {
            world.mkdir(&bob, shared, name, 0o755).unwrap();
        }
        let moved = world.rename(&ann, (shared, "d"), (own, "x"), RenameMode::Replace);
        assert_eq!(refusal(moved), Code::AccessDenied);
        let remove = Op::RemoveTree {
            parent: shared,
            name: b"d".to_vec(),
            snapshots: false,
        };
        world.op(&root(), remove).unwrap();
        world.rmdir(&root(), shared, "e").unwrap();
        for one in removed(&world, shared) {
            let back = |to| Op::Undelete {
                dir: shared,
                name: one.name.clone(),
                at: one.at,
                to,
                to_name: b"x".to_vec(),
            };
            assert_eq!(refusal(world.op(&ann, back(own))), Code::AccessDenied);
            // She may restore it where she could rename it.
            world.op(&ann, back(shared)).unwrap();
            world.rmdir(&root(), shared, "x").unwrap();
        }
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    }

    #[test]
    fn a_tree_comes_back_as_it_was_and_goes_when_its_time_is_over() {
        let mut world = keeping(60);
        let dir = world
            .mkdir(&root(), InodeId::ROOT, "d", 0o755)
            .unwrap()
            .inode;
        let file = world.create(&root(), dir, "f", 0o644).unwrap().inode;
        let remove = Op::RemoveTree {
            parent: InodeId::ROOT,
            name: b"d".to_vec(),
            snapshots: false,
        };
        world.op(&root(), remove.clone()).unwrap();
        purge(&mut world, 0);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
        let kept = removed(&world, InodeId::ROOT);
        back(&mut world, &root(), InodeId::ROOT, &kept[0]).unwrap();
        assert_eq!(world.stat(file).unwrap().links, 1);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
        world.op(&root(), remove).unwrap();
        world.time_us += 61_000_000;
        purge(&mut world, 0);
        purge(&mut world, 0);
        assert_eq!(removed(&world, InodeId::ROOT), []);
        assert_eq!(world.stat(file).map_or(0, |attr| attr.links), 0);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    }

    #[test]
    fn all_that_lose_the_same_name_in_one_list_come_back() {
        let mut world = keeping(60);
        let inodes = ["f", "g", "h"].map(|name| world.put(InodeId::ROOT, name, b"x").inode);
        let rename = |from: &str| Op::Rename {
            from: InodeId::ROOT,
            from_name: from.into(),
            to: InodeId::ROOT,
            to_name: b"f".to_vec(),
            mode: RenameMode::Replace,
        };
        let list = Op::List {
            expectations: Vec::new(),
            ops: vec![rename("g"), rename("h")],
        };
        world.op(&root(), list).unwrap();
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
        let kept = removed(&world, InodeId::ROOT);
        let found: Vec<InodeId> = kept.iter().map(|removed| removed.attr.inode).collect();
        assert_eq!(found, [inodes[0], inodes[1]]);
    }

    #[test]
    fn a_removed_directory_outlives_its_removed_entries() {
        let mut world = keeping(10);
        let dir = world
            .mkdir(&root(), InodeId::ROOT, "d", 0o755)
            .unwrap()
            .inode;
        for (name, seconds) in [("a", 20), ("f", 1_000)] {
            let seconds = Some(seconds);
            world.op(&root(), Op::SetUndelete { dir, seconds }).unwrap();
            world.put(dir, name, b"contents");
            world.unlink(&root(), dir, name).unwrap();
        }
        world.rmdir(&root(), InodeId::ROOT, "d").unwrap();
        for _ in 0..3 {
            world.time_us += 30_000_000;
            purge(&mut world, 0);
            assert_eq!(faults(&*world.kv), Vec::<String>::new());
        }
        let kept = removed(&world, InodeId::ROOT);
        back(&mut world, &root(), InodeId::ROOT, &kept[0]).unwrap();
        let kept = removed(&world, dir);
        back(&mut world, &root(), dir, &kept[0]).unwrap();
        assert_eq!(world.names(dir), ["f"]);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    }

    #[test]
    fn lengths_of_removed_files_may_sum_up_to_more_than_64_bits() {
        let mut world = keeping(60);
        for name in ["a", "b", "c"] {
            let inode = world.put(InodeId::ROOT, name, b"").inode;
            let set = SetAttr {
                size: Some(FILE_LEN_MAX),
                ..SetAttr::default()
            };
            world.op(&root(), Op::SetAttr { inode, set }).unwrap();
            world.unlink(&root(), InodeId::ROOT, name).unwrap();
        }
        world.time_us += 61_000_000;
        purge(&mut world, 0);
        assert_eq!(removed(&world, InodeId::ROOT), []);
    }

    /// The bytes of live and of removed files below `/`.
    fn bytes(world: &World) -> (u64, u64) {
        let (view, dir) = (View::Live, InodeId::ROOT);
        let usage = Read::Usage { view, dir };
        match world.read(&root(), usage) {
            Ok(ReadReply::Usage { bytes, removed, .. }) => (bytes, removed),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_file_counts_as_removed_once_and_not_when_it_is_back() {
        let mut world = keeping(60);
        let dir = world.mkdir(&root(), InodeId::ROOT, "d", 0o755).unwrap();
        let file = world.put(dir.inode, "a", &[7; 100]).inode;
        let names = [(dir.inode, "a"), (dir.inode, "b"), (InodeId::ROOT, "c")];
        for (parent, name) in &names[1..] {
            world.link(&root(), file, *parent, name).unwrap();
        }
        for (parent, name) in names {
            world.unlink(&root(), parent, name).unwrap();
            assert_eq!(faults(&*world.kv), Vec::<String>::new());
        }
        assert_eq!(bytes(&world), (0, 100));
        // The last removed name is charged. Restore another name first, then that one, and then remove all again.
        let kept = removed(&world, dir.inode);
        back(&mut world, &root(), dir.inode, &kept[0]).unwrap();
        assert_eq!(bytes(&world), (100, 0));
        let last = removed(&world, InodeId::ROOT);
        back(&mut world, &root(), InodeId::ROOT, &last[0]).unwrap();
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
        world.unlink(&root(), dir.inode, "a").unwrap();
        world.unlink(&root(), InodeId::ROOT, "c").unwrap();
        assert_eq!(bytes(&world), (0, 100));
        let last = removed(&world, InodeId::ROOT);
        back(&mut world, &root(), InodeId::ROOT, &last[0]).unwrap();
        assert_eq!((faults(&*world.kv), bytes(&world)), (Vec::new(), (100, 0)));
    }

    #[test]
    fn another_name_counts_when_the_last_one_is_not_kept() {
        let mut world = keeping(0);
        let dir = world.mkdir(&root(), InodeId::ROOT, "d", 0o755).unwrap();
        let seconds = Some(60);
        let set = Op::SetUndelete {
            dir: dir.inode,
            seconds,
        };
        world.op(&root(), set).unwrap();
        let file = world.put(dir.inode, "a", &[7; 100]).inode;
        world.link(&root(), file, InodeId::ROOT, "b").unwrap();
        world.unlink(&root(), dir.inode, "a").unwrap();
        assert_eq!(bytes(&world), (100, 0));
        world.unlink(&root(), InodeId::ROOT, "b").unwrap();
        assert_eq!((faults(&*world.kv), bytes(&world)), (Vec::new(), (0, 100)));
        let kept = removed(&world, dir.inode);
        back(&mut world, &root(), dir.inode, &kept[0]).unwrap();
        assert_eq!((faults(&*world.kv), bytes(&world)), (Vec::new(), (100, 0)));
    }

    #[test]
    fn the_growth_of_an_open_file_after_its_removal_is_counted() {
        let mut world = keeping(60);
        let dir = world.mkdir(&root(), InodeId::ROOT, "d", 0o755).unwrap();
        let files = ["alone", "in a tree"].map(|name| world.put(dir.inode, name, b"log").inode);
        let grow = |world: &mut World, size| {
            for inode in files {
                let set = SetAttr {
                    size: Some(size),
                    ..SetAttr::default()
                };
                world.op(&root(), Op::SetAttr { inode, set }).unwrap();
            }
            assert_eq!(faults(&*world.kv), Vec::<String>::new());
        };
        world.unlink(&root(), dir.inode, "alone").unwrap();
        grow(&mut world, 100);
        assert_eq!(bytes(&world), (100, 100));
        let remove = Op::RemoveTree {
            parent: InodeId::ROOT,
            name: b"d".to_vec(),
            snapshots: false,
        };
        world.op(&root(), remove).unwrap();
        assert_eq!(bytes(&world), (0, 200));
        grow(&mut world, 300);
        assert_eq!(bytes(&world), (0, 600));
        let kept = removed(&world, InodeId::ROOT);
        back(&mut world, &root(), InodeId::ROOT, &kept[0]).unwrap();
        assert_eq!(
            (faults(&*world.kv), bytes(&world)),
            (Vec::new(), (300, 300))
        );
    }

    #[test]
    fn an_emptied_directory_counts_its_remaining_removed_entries() {
        let mut world = keeping(60);
        let dir = world.mkdir(&root(), InodeId::ROOT, "d", 0o755).unwrap();
        for name in ["a", "b"] {
            world.put(dir.inode, name, &[7; 100]);
            world.unlink(&root(), dir.inode, name).unwrap();
            world.time_us += 20_000_000;
        }
        world.rmdir(&root(), InodeId::ROOT, "d").unwrap();
        assert_eq!((faults(&*world.kv), bytes(&world)), (Vec::new(), (0, 200)));
        world.time_us += 21_000_000;
        assert_eq!(purge(&mut world, 0), 100);
        assert_eq!((faults(&*world.kv), bytes(&world)), (Vec::new(), (0, 100)));
    }

    /// The tree would otherwise contain its own usage.
    #[test]
    fn a_directory_does_not_come_back_in_a_tree_that_was_removed_from_it() {
        let mut world = keeping(60);
        let dir = world.mkdir(&root(), InodeId::ROOT, "d", 0o755).unwrap();
        let tree = world.mkdir(&root(), dir.inode, "tree", 0o755).unwrap();
        let remove = Op::RemoveTree {
            parent: dir.inode,
            name: b"tree".to_vec(),
            snapshots: false,
        };
        world.op(&root(), remove).unwrap();
        world.rmdir(&root(), InodeId::ROOT, "d").unwrap();
        let undelete = Op::Undelete {
            dir: InodeId::ROOT,
            name: b"d".to_vec(),
            at: removed(&world, InodeId::ROOT)[0].at,
            to: tree.inode,
            to_name: b"d".to_vec(),
        };
        assert_eq!(refusal(world.op(&root(), undelete)), Code::NotFound);
    }

    #[test]
    fn the_oldest_are_purged_first_when_space_is_needed() {
        let mut world = keeping(1_000);
        for name in [b"a", b"b", b"c"] {
            world
                .op(&root(), publish(InodeId::ROOT, name, &[7; 100]))
                .unwrap();
        }
        for name in [b"b", b"a", b"c"] {
            let (parent, name) = (InodeId::ROOT, name.to_vec());
            world.op(&root(), Op::Unlink { parent, name }).unwrap();
        }
        assert_eq!(purge(&mut world, 150), 200);
        let left = removed(&world, InodeId::ROOT);
        assert_eq!(left.len(), 1);
        assert_eq!(left[0].name, b"c");
    }
}
