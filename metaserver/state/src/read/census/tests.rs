//! Tests that each stored byte counts once, for the right reason.

use super::*;
use crate::contents::conversion::testing::{COLD, scheme};
use crate::machine::command::Action;
use crate::namespace::undelete;
use crate::testing::data::{POOL, commit};
use crate::testing::{World, on_both, root};
use quarry_common::ids::{DiskId, FileOffset, InodeId, Version};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{CloneRange, Op, View};

const ROOT: InodeId = InodeId::ROOT;
const MIB: u32 = 1 << 20;

/// Writes a new chunk at the start of a file.
fn write(world: &mut World, file: InodeId, len: u32) -> ChunkId {
    let chunk = world.grant(1).first;
    let op = commit(file, 0, len.into(), world.receipt(chunk, len));
    world.op(&root(), op).unwrap();
    world.mark(ChunkId(chunk.0 + 1), &[]);
    chunk
}

fn file(world: &mut World, dir: InodeId, name: &str, len: u32) -> (InodeId, ChunkId) {
    let inode = world.put(dir, name, b"x").inode;
    (inode, write(world, inode, len))
}

fn keep_deleted(world: &mut World) {
    let op = Op::SetUndelete {
        dir: ROOT,
        seconds: Some(86_400),
    };
    world.op(&root(), op).unwrap();
}

fn finish(world: &World, mut census: Census) -> Usage {
    loop {
        if let Some(usage) = census.step(&*world.kv.view(), 1).unwrap() {
            return usage;
        }
    }
}

/// Live, undelete, snapshots, overwritten and garbage in the replicated pool.
fn mebibytes(world: &World) -> [u64; 5] {
    let it = finish(world, Census::default()).pools[&POOL];
    [
        it.live,
        it.undelete,
        it.snapshots,
        it.overwritten,
        it.garbage,
    ]
    .map(|bytes| bytes >> 20)
}

#[test]
fn clones_and_snapshots_count_shared_bytes_once() {
    on_both(|world| {
        world.add_disks(3);
        keep_deleted(world);
        let (from, _) = file(world, ROOT, "a", 16 * MIB);
        write(world, from, MIB);
        assert_eq!(mebibytes(world), [16, 0, 0, 1, 0]);
        write(world, from, 2 * MIB);
        assert_eq!(mebibytes(world), [16, 0, 0, 2, 1]);

        let snapshot = Op::TakeSnapshot {
            dir: ROOT,
            name: b"s".to_vec(),
        };
        world.op(&root(), snapshot).unwrap();
        write(world, from, 4 * MIB);
        assert_eq!(mebibytes(world), [16, 0, 4, 2, 1]);

        let range = CloneRange {
            view: View::Live,
            from,
            from_offset: FileOffset(0),
            len: 10 << 20,
            to: world.put(ROOT, "b", b"x").inode,
            to_offset: FileOffset(0),
        };
        world.op(&root(), Op::Clone(range)).unwrap();
        assert_eq!(mebibytes(world), [16, 0, 4, 2, 1]);
        world.unlink(&root(), ROOT, "a").unwrap();
        assert_eq!(mebibytes(world), [10, 6, 4, 2, 1]);
    });
}

#[test]
fn a_removed_tree_is_not_live_except_for_files_with_a_link_outside() {
    for (is_kept, expected) in [(true, [1, 2, 0, 0, 0]), (false, [1, 0, 0, 0, 2])] {
        let world = &mut World::in_memory();
        world.add_disks(3);
        if is_kept {
            keep_deleted(world);
        }
        let top = world.mkdir(&root(), ROOT, "top", 0o755).unwrap().inode;
        let dir = world.mkdir(&root(), top, "dir", 0o755).unwrap().inode;
        let (linked, _) = file(world, dir, "linked", MIB);
        world.link(&root(), linked, ROOT, "link").unwrap();
        file(world, dir, "single", 2 * MIB);
        let remove = Op::RemoveTree {
            parent: ROOT,
            name: b"top".to_vec(),
            snapshots: false,
        };
        world.op(&root(), remove).unwrap();
        assert_eq!(mebibytes(world), expected);
    }
}

#[test]
fn a_converted_chunk_counts_as_fragments_and_its_replicas_as_garbage() {
    let world = &mut World::in_memory();
    world.add_disks(5);
    world.add_erasure_pool();
    let (inode, chunk) = file(world, ROOT, "a", 16 * MIB);
    world.convert(chunk);
    let cold = |world: &World| finish(world, Census::default()).pools[&COLD];
    let fragment = u64::from(scheme().fragment_len(16 * MIB));
    assert_eq!(mebibytes(world), [0, 0, 0, 0, 16]);
    assert_eq!((cold(world).live, cold(world).garbage), (fragment, 0));
    world.unlink(&root(), ROOT, "a").unwrap();
    world.purge(vec![inode], 100);
    assert_eq!((cold(world).live, cold(world).garbage), (0, fragment));
}

#[test]
fn a_sample_keeps_the_total_and_finds_one_large_chunk_among_small_ones() {
    let world = &mut World::in_memory();
    world.add_disks(3);
    keep_deleted(world);
    for name in 0..512 {
        file(world, ROOT, &name.to_string(), 4_096);
    }
    file(world, ROOT, "large", 2 * MIB);
    world.unlink(&root(), ROOT, "large").unwrap();
    let usage = finish(world, Census::sampling(128));
    let bytes = usage.pools[&POOL];
    assert!(usage.is_sampled && bytes.total() == 4 << 20, "{usage:?}");
    assert!(bytes.undelete.abs_diff(2 << 20) < 300_000, "{usage:?}");
}

#[test]
fn a_file_that_is_rewritten_during_the_pass_stays_live() {
    let world = &mut World::in_memory();
    world.add_disks(3);
    let (inode, _) = file(world, ROOT, "a", MIB);
    let mut census = Census::default();
    assert_eq!(census.step(&*world.kv, 1).unwrap(), None);
    write(world, inode, MIB);
    assert_eq!(finish(world, census).pools[&POOL].live, 1 << 20);
}

/// The deleted entries that would free space on a disk.
fn purgeable(world: &World, disk: u32, open: InodeId) -> (Vec<Vec<u8>>, Vec<u64>) {
    let query = reclaimable::Query {
        state: &*world.kv.view(),
        map: &world.map(),
        disks: &[DiskId(disk)].into(),
        is_open: &|inode| inode == open,
        now: Nanos(0),
    };
    let page = query.page(&reclaimable::Cursor::Deleted(keys::expiries()));
    page.unwrap().deleted.into_iter().unzip()
}

#[test]
fn only_deleted_files_that_free_space_on_the_full_disks_are_purged() {
    let world = &mut World::in_memory();
    world
        .act(Action::RaiseFeatureLevel(FeatureLevel::V4.0))
        .unwrap();
    world.add_disks(3);
    keep_deleted(world);
    file(world, ROOT, "in snapshot", MIB);
    let (dir, name) = (ROOT, b"s".to_vec());
    world.op(&root(), Op::TakeSnapshot { dir, name }).unwrap();
    let (open, _) = file(world, ROOT, "open", MIB);
    let (linked, _) = file(world, ROOT, "linked", MIB);
    world.link(&root(), linked, ROOT, "link").unwrap();
    let range = CloneRange {
        view: View::Live,
        from: file(world, ROOT, "cloned", MIB).0,
        from_offset: FileOffset(0),
        len: MIB.into(),
        to: world.put(ROOT, "clone", b"x").inode,
        to_offset: FileOffset(0),
    };
    world.op(&root(), Op::Clone(range)).unwrap();
    world.put(ROOT, "inline", b"x");
    file(world, ROOT, "plain", 2 * MIB);
    for name in ["in snapshot", "open", "linked", "cloned", "inline", "plain"] {
        world.unlink(&root(), ROOT, name).unwrap();
    }
    let top = world.mkdir(&root(), ROOT, "top", 0o755).unwrap().inode;
    file(world, top, "below", 3 * MIB);
    let remove = Op::RemoveTree {
        parent: ROOT,
        name: b"top".to_vec(),
        snapshots: false,
    };
    world.op(&root(), remove).unwrap();

    assert!(purgeable(world, 9, open).0.is_empty());
    let (entries, bytes) = purgeable(world, 1, open);
    assert_eq!(bytes, [2 << 20, 3 << 20]);
    for _ in 0..2 {
        world.act(Action::PurgeDeleted(entries.clone())).unwrap();
        assert_eq!(undelete::next_to_expire(&*world.kv, 9).unwrap().len(), 5);
    }
}

#[test]
fn a_purge_includes_earlier_trees_on_the_path() {
    on_both(|world| {
        let (dir, seconds) = (ROOT, Some(3_600));
        world.op(&root(), Op::SetUndelete { dir, seconds }).unwrap();
        for name in ["other", "top"] {
            let top = world.mkdir(&root(), ROOT, name, 0o755).unwrap().inode;
            world.put(top, "file", b"old");
            let remove = Op::RemoveTree {
                parent: ROOT,
                name: name.into(),
                snapshots: false,
            };
            world.op(&root(), remove).unwrap();
        }
        let top = world.mkdir(&root(), ROOT, "top", 0o755).unwrap().inode;
        world.put(top, "file", b"new");
        world.unlink(&root(), top, "file").unwrap();

        let chosen = keys::expiry(Nanos(0), &keys::removed(top, b"file", Version(1 << 40)));
        let purged = undelete::with_earlier_versions(&*world.kv, &[chosen]).unwrap();
        let removed = purged.iter().map(|key| keys::parse_expiry(key).unwrap().1);
        let names = removed.map(|key| keys::parse_removed(key).unwrap().1);
        assert_eq!(Vec::from_iter(names), [&b"top"[..], b"file"]);
    });
}
