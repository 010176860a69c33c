//! Tests of checkpoint files and of the restore from them.

use super::*;
use crate::testing::{World, dump};
use quarry_common::identity::Authority;
use quarry_common::ids::{InodeId, ServerId};
use quarry_common::limits::MESSAGE_LEN_MAX;
use quarry_common::time::Nanos;
use quarry_metaserver_store::{Batch, Family, Rocks, RocksOptions};
use rand::Rng;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::SystemTime;

fn write(world: &World, dir: &Path, seconds: i64, is_scheduled: bool) -> Summary {
    let authority = Authority::create(world.map().topology.cluster, SystemTime::now()).unwrap();
    let now = Nanos::from_parts(seconds, 0);
    let header = export::header(&*world.kv, ServerId(1), &authority, Vec::new(), now).unwrap();
    let (first, at) = export::first_frame(header, 0);
    let (mut file, mut next) = (
        NewCheckpoint::begin(dir, &first, is_scheduled).unwrap(),
        Some(at),
    );
    while let Some(at) = next {
        let payload;
        (payload, next) = export::frame(&*world.kv, &at).unwrap();
        file.append(&payload).unwrap();
    }
    file.finish().unwrap()
}

#[test]
fn every_flipped_byte_and_every_truncation_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = write(&World::in_memory(), &dir.path().join("new"), 10, false).path;
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&path), mode(&dir.path().join("new"))), (0o600, 0o700));
    let good = fs::read(&path).unwrap();
    let is_accepted = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        Source::checkpoint(&path).is_ok()
    };
    assert!(is_accepted(&good) && !is_accepted(&[&good[..], &[0]].concat()));
    for at in 0..good.len() {
        let mut flipped = good.clone();
        flipped[at] ^= 1 << (at % 8);
        assert!(
            !is_accepted(&flipped) && !is_accepted(&good[..at]),
            "byte {at}"
        );
    }
}

#[test]
fn retention_deletes_only_older_scheduled_checkpoints() {
    let (world, dir) = (World::in_memory(), tempfile::tempdir().unwrap());
    let all = [
        (1, false),
        (2, true),
        (3, true),
        (4, true),
        (5, true),
        (9, true),
    ];
    let all = all.map(|(seconds, is_scheduled)| write(&world, dir.path(), seconds, is_scheduled));
    fs::write(&all[1].path, "unreadable").unwrap();
    prune(&all[4], &"last=2".parse().unwrap()).unwrap();
    assert_eq!(
        all.each_ref().map(|one| one.path.exists()),
        [true, true, false, true, true, true]
    );
    assert_eq!(
        newest_checkpoint(dir.path()).unwrap().as_ref(),
        Some(&all[5].path)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_restore_has_all_records_and_another_incarnation() {
    let (mut world, dir) = (World::in_memory(), tempfile::tempdir().unwrap());
    world.put(InodeId::ROOT, "file", b"contents");
    // Several blocks.
    let mut batch = Batch::new();
    (0..50).for_each(|key| batch.put(Family::Xattrs, vec![key], vec![key; 60_000]));
    world.kv.write(&batch).unwrap();
    let source = Source::checkpoint(&write(&world, dir.path(), 10, false).path).unwrap();
    let plan = RestorePlan {
        server: None,
        address: "127.0.0.1:1".into(),
    };
    let mut results = Vec::new();
    for name in ["first", "second"] {
        let target = dir.path().join(name);
        let restored = restore(&source, &plan, &target).await.unwrap();
        results.push((restored.incarnation.number, restored.server.0));
        let kv = Rocks::open(&target.join("state"), RocksOptions::default()).unwrap();
        let namespace = |mut all: Vec<(Family, Vec<u8>, Vec<u8>)>| {
            all.retain(|(family, ..)| *family < Family::Sessions);
            all
        };
        assert!(namespace(dump(&kv)) == namespace(world.dump()));
        let again = restore(&source, &plan, &target).await;
        assert_eq!(again.err().map(|error| error.code), Some(Code::Exists));
    }
    assert_eq!(results, [(1, 102), (2, 202)]);
}

/// Writes a compressed checkpoint with one shard for each world.
fn write_compressed(worlds: &[World], dir: &Path) -> Summary {
    let mut header = write(&worlds[0], &dir.join("plain"), 10, false).header;
    header.shards = worlds.len() as u32;
    let (first, at) = export::first_frame(header, 0);
    let mut file = NewCheckpoint::begin(dir, &first, false).unwrap();
    let mut next = Some(rounds::start(&at));
    while let Some(at) = next {
        let parts = rounds::positions(&at)
            .unwrap()
            .unwrap()
            .into_iter()
            .map(|at| {
                let state = &*worlds[at.shard.0 as usize].kv;
                (at.clone(), rounds::part(state, at).unwrap())
            });
        let payload;
        (payload, next) = rounds::frame(at, parts.collect());
        assert!(payload.len() < MESSAGE_LEN_MAX);
        file.append(&payload).unwrap();
    }
    file.finish().unwrap()
}

#[test]
fn shards_of_unequal_size_that_do_not_compress_are_restored_whole() {
    let dir = tempfile::tempdir().unwrap();
    let worlds = [40, 0, 70, 40].map(|count| {
        let (world, mut batch) = (World::in_memory(), Batch::new());
        for key in 0..count {
            let mut value = vec![0; 60_000];
            rand::rng().fill_bytes(&mut value);
            batch.put(Family::Xattrs, vec![key], value);
        }
        world.kv.write(&batch).unwrap();
        world
    });
    let source = Source::checkpoint(&write_compressed(&worlds, dir.path()).path).unwrap();
    let states = source.load_into(&dir.path().join("restored"), 4).unwrap();
    for (state, world) in states.iter().zip(&worlds) {
        assert!(dump(&**state) == world.dump());
    }
}

/// Fails if the records change so that the layouts of the compression no longer describe them.
#[test]
fn similar_files_take_few_bytes_each() {
    let mut worlds = [World::in_memory()];
    let [before, after] = [0..1, 1..501].map(|numbers| {
        for number in numbers {
            worlds[0].time_us += 1_000 + number * number % 997;
            worlds[0].put(InodeId::ROOT, &format!("part-{number:05}"), b"");
        }
        write_compressed(&worlds, tempfile::tempdir().unwrap().path()).bytes
    });
    assert!(after - before < 500 * 16, "{before} to {after}");
}
