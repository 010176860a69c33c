//! The check of a stopped metaserver's files, and the replay of its log.

use super::*;
use crate::{Finding, Inspection, replay};
use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;
use std::path::PathBuf;

/// The directory of a killed metaserver, with a snapshot, a purged log, and ten entries that only the log holds.
async fn killed(scratch: &Path) -> PathBuf {
    let (live, killed) = (scratch.join("live"), scratch.join("killed"));
    let options = RaftOptions {
        kept_entries: 0,
        ..options(&live)
    };
    let raft = start(options, rocks(&live.join("state"))).await;
    for _ in 0..70 {
        propose(&raft, "x").await;
    }
    // `Raft::snapshot` may start a second snapshot, which would flush some of the next entries.
    raft.inner.trigger().snapshot().await.unwrap();
    let mut metrics = raft.inner.metrics();
    let built = metrics.wait_for(|metrics| metrics.snapshot.is_some());
    built.await.map(drop).unwrap();
    raft.retention.purge().await.unwrap();
    for _ in 0..10 {
        propose(&raft, "x").await;
    }
    copy_as_killed(&live, &killed);
    raft.stop().await.unwrap();
    killed
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(contents(&path))
        } else {
            files.extend([(path.clone(), fs::read(&path).unwrap())])
        }
    }
    files
}

/// Inspects a directory, and checks that this changes nothing.
fn inspect(dir: &Path) -> Finding {
    let before = contents(dir);
    let inspection = Inspection {
        shard: ShardId::FIRST,
        dir,
        server: SERVER,
        is_running: false,
        check_state: &|_| Ok(()),
        pace: &mut |_| ControlFlow::Continue(()),
    };
    let finding = inspection.run().unwrap();
    assert!(contents(dir) == before, "the inspection changed a file");
    finding
}

fn flip(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    bytes[3] ^= 1;
    fs::write(path, bytes).unwrap();
}

fn shorten(path: &Path) {
    let bytes = fs::read(path).unwrap();
    fs::write(path, &bytes[..bytes.len() - 9]).unwrap();
}

fn remove(path: &Path) {
    fs::remove_file(path).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_is_found_without_changing_a_file() {
    let scratch = tempfile::tempdir().unwrap();
    let intact = killed(scratch.path()).await;
    assert!(matches!(inspect(&intact), Finding::Intact));
    let cases = [
        ("log", ".log", flip as fn(&Path)),
        ("log", ".log", shorten),
        ("log", ".log", remove),
        ("log", "CURRENT", remove),
        ("log", "MANIFEST", flip),
        ("state", ".sst", flip),
        ("state", ".sst", shorten),
        ("state", ".sst", remove),
        ("state", "CURRENT", remove),
        ("state", "MANIFEST", remove),
        ("snapshots", ".sst", flip),
        ("snapshots", "meta", remove),
    ];
    for (number, (part, name, damage)) in cases.into_iter().enumerate() {
        let dir = scratch.path().join(number.to_string());
        copy_as_killed(&intact, &dir);
        let mut files = contents(&dir.join(part)).into_keys();
        let file = files.rfind(|path| path.file_name().unwrap().to_str().unwrap().contains(name));
        damage(&file.unwrap());
        match (part, inspect(&dir)) {
            ("log" | "state", Finding::Damaged(_)) | ("snapshots", Finding::DamagedSnapshot(_)) => {
            }
            (_, finding) => panic!("case {number}, {part} {name}: {finding:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_applies_what_only_the_log_holds() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = killed(scratch.path()).await;
    let kv = rocks(&dir.join("state"));
    assert_eq!(count(kv.as_ref(), "x"), 70);
    let replayed = replay(&dir, Arc::clone(&kv), Arc::new(Counting::default())).unwrap();
    assert_eq!((replayed.server, replayed.entries), (SERVER, 10));
    assert_eq!(count(kv.as_ref(), "x"), 80);
}
