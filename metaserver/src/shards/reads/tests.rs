//! The shards here are separate namespaces, whose roots stand in for a directory and its shadows.

use super::*;
use crate::shards::link::BoxFuture;
use crate::testing::{World, inline, no_capability, refusal, root, user};
use bytes::Bytes;
use quarry_common::ids::{InodeId, Slot, Version};
use quarry_common::wire::meta::fsck::{Count, FsckReply};
use quarry_common::wire::meta::{Op, OpReply, SnapshotChange, Touched};
use quarry_metaserver_state::format::keys::{self, SystemKey};
use quarry_metaserver_state::format::records::{
    DentryRecord, Flags, InodeRecord, NumberRecord, Record,
};
use quarry_metaserver_state::format::reply;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::{Batch, Family, Kv, Memory};
use std::collections::BTreeSet;

const ROOT: InodeId = InodeId::ROOT;

/// A leader that calls the others directly. Shards beyond `states` are down.
struct Leader<'a> {
    shard: ShardId,
    states: &'a [&'a dyn Kv],
}

impl Host for Leader<'_> {
    fn shard(&self) -> ShardId {
        self.shard
    }

    fn propose(&self, _: Version, _: Action) -> BoxFuture<'_, Result<reply::Reply>> {
        panic!("a read has proposed a command")
    }

    fn read(&self) -> BoxFuture<'_, Result<Box<dyn KvRead>>> {
        Box::pin(std::future::ready(Ok(self.view())))
    }

    fn view(&self) -> Box<dyn KvRead> {
        self.states[self.shard.0 as usize].view()
    }

    fn send(&self, shard: ShardId, request: Bytes) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            let states = self.states;
            if shard.0 as usize >= states.len() {
                return Err(Error::new(Code::Unreachable, "the shard is down"));
            }
            link::handle(&Leader { shard, states }, &request).await
        })
    }

    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn random(&self) -> u64 {
        0
    }
}

fn store(kv: &dyn Kv, family: Family, key: Vec<u8>, record: &impl Record) {
    let mut batch = Batch::new();
    batch.put(family, key, record.to_bytes());
    kv.write(&batch).unwrap();
}

/// Records that shards 1 to `count` shadow the root.
fn shadow_root(owner: &World, count: u32) {
    let mut record = owner.record(ROOT);
    record.device = ((1 << count) - 1) << 1;
    assert_eq!(record.shadowed_by().iter().count(), count as usize);
    store(&*owner.kv, Family::Inodes, keys::inode(ROOT), &record);
}

fn three_worlds() -> [World; 3] {
    [(); 3].map(|()| World::in_memory())
}

/// Takes a snapshot of the root at the same version in each world.
fn snapshot(worlds: &mut [World]) -> Version {
    let mut versions = BTreeSet::new();
    for world in worlds {
        world.time_us = 2_000_000;
        let (dir, name) = (ROOT, b"s".to_vec());
        match world.op(&root(), Op::TakeSnapshot { dir, name }).unwrap() {
            OpReply::Snapshot(snapshot) => versions.insert(snapshot.at),
            other => panic!("{other:?}"),
        };
    }
    assert_eq!(versions.len(), 1);
    versions.pop_first().unwrap()
}

async fn read_as(worlds: &[World], caller: &Caller, what: Read) -> Result<ReadReply> {
    let states: Vec<&dyn Kv> = worlds.iter().map(|world| &*world.kv).collect();
    let (shard, states) = (ShardId::FIRST, states.as_slice());
    read(&Leader { shard, states }, caller, &what, &no_capability).await
}

async fn usage(worlds: &[World], view: View) -> Result<(u64, u64)> {
    match read_as(worlds, &root(), Read::Usage { view, dir: ROOT }).await? {
        ReadReply::Usage { bytes, files, .. } => Ok((bytes, files)),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn sizes_are_the_sums_over_the_shards_that_have_the_snapshot() {
    let mut worlds = three_worlds();
    for (world, len) in worlds.iter_mut().zip([1, 10, 100]) {
        world.put(ROOT, "file", &vec![7; len]);
    }
    let at = snapshot(&mut worlds[..2]);
    shadow_root(&worlds[0], 2);
    assert_eq!(usage(&worlds, View::Live).await, Ok((111, 3)));
    let view = View::Snapshot { dir: ROOT, at };
    assert_eq!(usage(&worlds, view).await, Ok((11, 2)));
    let (dir, after) = (ROOT, Version(0));
    let listed = read_as(&worlds, &root(), Read::Snapshots { dir, after }).await;
    let Ok(ReadReply::Snapshots(listed)) = listed else {
        panic!("{listed:?}")
    };
    assert_eq!((listed.len(), listed[0].bytes, listed[0].files), (1, 11, 2));
}

#[tokio::test]
async fn a_snapshot_keeps_what_was_overwritten_in_any_shard() {
    let mut worlds = three_worlds();
    let files = worlds
        .each_mut()
        .map(|world| world.put(ROOT, "file", b"first").inode);
    let at = snapshot(&mut worlds);
    for (world, inode) in worlds.iter_mut().zip(files).skip(1) {
        let overwrite = Op::CommitExtents {
            inode,
            extents: vec![inline(0, b"later")],
            receipts: Vec::new(),
            size: None,
            mtime: None,
        };
        world.op(&root(), overwrite).unwrap();
    }
    shadow_root(&worlds[0], 2);
    let reply = read_as(&worlds, &root(), Read::SnapshotUsage { dir: ROOT }).await;
    let Ok(ReadReply::SnapshotUsage(usage)) = reply else {
        panic!("{reply:?}")
    };
    assert_eq!((usage.alone, usage.together), (vec![(at, 10)], 10));
}

#[tokio::test]
async fn a_silent_shard_fails_the_read() {
    let worlds = three_worlds();
    shadow_root(&worlds[0], 2);
    let result = usage(&worlds[..2], View::Live).await;
    assert_eq!(refusal(result), Code::Overloaded);
}

#[tokio::test]
async fn only_the_owner_of_a_directory_checks_its_permissions() {
    let mut worlds = three_worlds();
    worlds[1].put(ROOT, "file", b"x");
    let close = |world: &World| {
        let mut record = world.record(ROOT);
        record.mode = 0;
        store(&*world.kv, Family::Inodes, keys::inode(ROOT), &record);
    };
    shadow_root(&worlds[0], 2);
    close(&worlds[1]);
    let (ann, view, dir) = (user(1000, &[1000]), View::Live, ROOT);
    let reply = read_as(&worlds, &ann, Read::Usage { view, dir }).await;
    assert!(
        matches!(reply, Ok(ReadReply::Usage { files: 1, .. })),
        "{reply:?}"
    );
    close(&worlds[0]);
    let reply = read_as(&worlds, &ann, Read::Usage { view, dir }).await;
    assert_eq!(refusal(reply), Code::AccessDenied);
}

#[tokio::test]
async fn the_pages_of_changes_cover_every_shard_that_has_the_snapshot() {
    let mut worlds = three_worlds();
    let older = snapshot(&mut worlds[..2]);
    // The shard in the middle came later.
    worlds.swap(1, 2);
    let mut expected = BTreeSet::new();
    for shard in [0, 2] {
        // More than one page in each shard.
        for number in 0..4_200 {
            let name = format!("{shard}-{number}");
            worlds[shard].put(ROOT, &name, b"x");
            expected.insert(name.into_bytes());
        }
    }
    shadow_root(&worlds[0], 2);
    let page = |after| Read::Touched {
        dir: ROOT,
        older,
        newer: None,
        after,
    };
    let (mut found, mut after) = (BTreeSet::new(), None);
    loop {
        let reply = read_as(&worlds, &root(), page(after)).await;
        let Ok(ReadReply::Touched { touched, next }) = reply else {
            panic!("{reply:?}")
        };
        found.extend(touched.into_iter().filter_map(|one| match one {
            Touched::Name(_, name) => Some(name),
            Touched::Inode(_) => None,
        }));
        after = next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(found, expected);
    let elsewhere = page(Some(part::cursor_in(ShardId(9), None)));
    assert_eq!(
        refusal(read_as(&worlds, &root(), elsewhere).await),
        Code::Invalid
    );
}

#[tokio::test]
async fn a_snapshot_that_is_deleted_during_a_read_does_not_look_smaller() {
    let mut worlds = three_worlds();
    let (dir, at) = (ROOT, snapshot(&mut worlds));
    let view = View::Snapshot { dir, at };
    let what = Read::Usage { view, dir };
    let own = OwnPart {
        reply: worlds[0].read(&root(), what.clone()).unwrap(),
        others: vec![ShardId(1), ShardId(2)],
    };
    for world in &mut worlds[..2] {
        let change = SnapshotChange::Delete;
        world
            .op(&root(), Op::ChangeSnapshot { dir, at, change })
            .unwrap();
    }
    let states: Vec<&dyn Kv> = worlds.iter().map(|world| &*world.kv).collect();
    let (shard, states) = (ShardId::FIRST, states.as_slice());
    let result = complete(&Leader { shard, states }, &root(), &what, own).await;
    assert_eq!(refusal(result), Code::Stale);
}

#[tokio::test]
async fn removed_names_of_all_shards_come_in_one_order() {
    let mut worlds = three_worlds();
    for (shard, world) in worlds.iter_mut().enumerate() {
        let (dir, seconds) = (ROOT, Some(3_600));
        world.op(&root(), Op::SetUndelete { dir, seconds }).unwrap();
        for number in (shard..1_200).step_by(3) {
            let name = format!("{number:04}");
            world.put(ROOT, &name, b"");
            world.unlink(&root(), ROOT, &name).unwrap();
        }
    }
    shadow_root(&worlds[0], 2);
    let (mut names, mut after) = (Vec::new(), None);
    for expected in [1_000, 200, 0] {
        let reply = read_as(&worlds, &root(), Read::Removed { dir: ROOT, after }).await;
        let Ok(ReadReply::Removed(page)) = reply else {
            panic!("{reply:?}")
        };
        assert_eq!(page.len(), expected);
        after = page.last().map(|last| (last.name.clone(), last.at));
        names.extend(page.into_iter().map(|removed| removed.name));
    }
    let expected = (0..1_200).map(|number| format!("{number:04}").into_bytes());
    assert!(names.into_iter().eq(expected));
}

/// A first shard whose root has the remote entry `far`, the second shard, and the entry's inode.
fn with_remote_entry() -> (World, Memory, InodeId) {
    let mut first = World::in_memory();
    let local = first.put(ROOT, "near", b"").inode;
    let mut shadow = first.record(ROOT);
    shadow.flags.set(Flags::SHADOW, true);
    shadow_root(&first, 1);

    let (inode, name) = (InodeId::new(Slot(1), 16), b"far".to_vec());
    let near = first.kv.get(Family::Dentries, &keys::dentry(ROOT, b"near"));
    let mut dentry = DentryRecord::from_bytes(&near.unwrap().unwrap()).unwrap();
    dentry.inode = inode;
    store(
        &*first.kv,
        Family::Dentries,
        keys::dentry(ROOT, &name),
        &dentry,
    );

    let second = Memory::new();
    let record = InodeRecord {
        name,
        ..first.record(local)
    };
    store(
        &second,
        Family::System,
        keys::system(SystemKey::Shard),
        &NumberRecord(1),
    );
    store(&second, Family::Inodes, keys::inode(ROOT), &shadow);
    store(&second, Family::Inodes, keys::inode(inode), &record);
    (first, second, inode)
}

#[tokio::test]
async fn an_older_client_lists_a_remote_entry_and_cannot_follow_it() {
    let (first, second, inode) = with_remote_entry();
    let states: [&dyn Kv; 2] = [&*first.kv, &second];
    let (shard, view, caller) = (ShardId::FIRST, View::Live, root());
    let leader = Leader {
        shard,
        states: &states,
    };
    let as_older = |what| for_older_client(&leader, &caller, view, first.read(&caller, what));
    let list = Read::List {
        view,
        dir: ROOT,
        after: None,
        limit: 9,
        with_attrs: true,
    };
    let reply = as_older(list).await;
    let Ok(ReadReply::Page(page)) = reply else {
        panic!("{reply:?}")
    };
    assert!(page.entries.iter().all(|entry| entry.attr.is_some()));
    assert_eq!(page.entries[0].attr.as_ref().unwrap().inode, inode);

    let (parent, name, inodes) = (ROOT, b"far".to_vec(), vec![ROOT, inode]);
    for what in [
        Read::Lookup { view, parent, name },
        Read::Stat { view, inodes },
    ] {
        assert_eq!(refusal(as_older(what).await), Code::NotSupported);
    }
}

/// Runs the check in both shards, and returns the shard, count and path of each finding.
async fn disagreements(states: &[&dyn Kv]) -> Vec<(u32, Count, String)> {
    let mut found = Vec::new();
    for shard in [0, 1].map(ShardId) {
        let mut from: Option<Vec<u8>> = None;
        loop {
            let reply = check_borders(&Leader { shard, states }, from.as_deref()).await;
            let Ok(FsckReply::Borders { wrong, next }) = reply else {
                panic!("{reply:?}")
            };
            for wrong in wrong {
                found.push((shard.0, wrong.count, String::from_utf8(wrong.path).unwrap()));
            }
            from = next;
            if from.is_none() {
                break;
            }
        }
    }
    found
}

#[tokio::test]
async fn fsck_finds_a_lost_half_from_the_other_shard() {
    let (first, second, inode) = with_remote_entry();
    assert!(disagreements(&[&*first.kv, &second]).await.is_empty());
    for (damaged, family, key, count, path) in [
        (
            0,
            Family::Dentries,
            keys::dentry(ROOT, b"far"),
            Count::RemoteEntries,
            "/far",
        ),
        (
            1,
            Family::Inodes,
            keys::inode(inode),
            Count::RemoteEntries,
            "/far",
        ),
        (1, Family::Inodes, keys::inode(ROOT), Count::Shadows, "/"),
    ] {
        let (first, second, _) = with_remote_entry();
        // These names sort first, and push the remote entry to the second page.
        let near = first.kv.get(Family::Dentries, &keys::dentry(ROOT, b"near"));
        let near = DentryRecord::from_bytes(&near.unwrap().unwrap()).unwrap();
        for number in 0..8_200 {
            let key = keys::dentry(ROOT, number.to_string().as_bytes());
            store(&*first.kv, Family::Dentries, key, &near);
        }
        let states: [&dyn Kv; 2] = [&*first.kv, &second];
        let mut damage = Batch::new();
        damage.delete(family, key);
        states[damaged].write(&damage).unwrap();
        let expected = (1 - damaged as u32, count, path.to_owned());
        assert_eq!(disagreements(&states).await, [expected]);
    }
}
