//! Plants wrong counts and lost records, and checks that they are found, named and corrected.

use super::*;
use crate::contents::chunks::miscounts;
use crate::engine::txn::load;
use crate::format::keys::{self, SystemKey};
use crate::format::records::{ChunkRecord, InodeRecord, NumberRecord, Record, UsageRecord};
use crate::format::removed_record::RemovedRecord;
use crate::machine::command::Action;
use crate::testing::consistency::faults;
use crate::testing::data::{POOL, commit};
use crate::testing::{World, refusal, root};
use quarry_common::Code;
use quarry_common::ids::{ChunkId, FileOffset, InodeId};
use quarry_common::map::pg_of;
use quarry_common::wire::meta::fsck::{FileUse, Kept, Selection, Subject};
use quarry_common::wire::meta::{Op, RenameMode, XattrMode};
use quarry_metaserver_store::{Batch, Family};

const ROOT: InodeId = InodeId::ROOT;

const SMALL: Limits = Limits {
    buckets: 64,
    exact: 1_000,
    listed: 100,
};

/// `/d/a` with the second name `/d/b`, the removed file `/d/gone`, the removed tree `/tree`, and `/s/old`, whose first
/// contents only the snapshot `monday` shows.
struct Scene {
    world: World,
    dir: InodeId,
    file: InodeId,
    gone: InodeId,
    /// The chunks of `a`, `gone`, `tree/inner`, and the old and new contents of `old`.
    chunks: [ChunkId; 5],
}

impl Scene {
    fn new() -> Scene {
        let mut world = World::in_memory();
        world.act(Action::RaiseFeatureLevel(2)).unwrap();
        world.add_disks(3);
        let first = world.grant(5).first.0;
        let chunks = [0, 1, 2, 3, 4].map(|index| ChunkId(first + index));
        let (dir, seconds) = (ROOT, Some(3_600));
        world.op(&root(), Op::SetUndelete { dir, seconds }).unwrap();
        let [dir, tree, snapped] =
            ["d", "tree", "s"].map(|name| world.mkdir(&root(), ROOT, name, 0o755).unwrap().inode);
        let places = [(dir, "a"), (dir, "gone"), (tree, "inner"), (snapped, "old")];
        let files = places.map(|(parent, name)| world.put(parent, name, b"").inode);
        let write = |world: &mut World, file, chunk| {
            let op = commit(file, 0, 1_000, world.receipt(chunk, 1_000));
            world.op(&root(), op).unwrap();
        };
        for (file, chunk) in files.into_iter().zip(chunks) {
            write(&mut world, file, chunk);
        }
        world.link(&root(), files[0], dir, "b").unwrap();
        world.unlink(&root(), dir, "gone").unwrap();
        for op in [
            Op::SetXattr {
                inode: files[0],
                name: b"user.k".to_vec(),
                value: b"v".to_vec(),
                mode: XattrMode::Set,
            },
            Op::RemoveTree {
                parent: ROOT,
                name: b"tree".to_vec(),
                snapshots: false,
            },
            Op::TakeSnapshot {
                dir: snapped,
                name: b"monday".to_vec(),
            },
        ] {
            world.op(&root(), op).unwrap();
        }
        write(&mut world, files[3], chunks[4]);
        Scene {
            world,
            dir,
            file: files[0],
            gone: files[1],
            chunks,
        }
    }

    fn change<R: Record + Default>(
        &self,
        family: Family,
        key: Vec<u8>,
        change: impl FnOnce(&mut R),
    ) {
        let mut record: R = load(&*self.world.kv, family, &key)
            .unwrap()
            .unwrap_or_default();
        change(&mut record);
        self.put(family, key, &record);
    }

    fn put(&self, family: Family, key: Vec<u8>, record: &impl Record) {
        let mut batch = Batch::new();
        batch.put(family, key, record.to_bytes());
        self.world.kv.write(&batch).unwrap();
    }

    fn delete(&self, family: Family, key: Vec<u8>) {
        let mut batch = Batch::new();
        batch.delete(family, key);
        self.world.kv.write(&batch).unwrap();
    }

    fn inode(&self, inode: InodeId, change: impl FnOnce(&mut InodeRecord)) {
        let mut record = self.world.record(inode);
        change(&mut record);
        self.put(Family::Inodes, keys::inode(inode), &record);
    }

    fn chunk(&self, index: usize, change: impl FnOnce(&mut ChunkRecord)) {
        let key = keys::chunk(POOL, self.chunks[index]);
        let record = load(&*self.world.kv, Family::Chunks, &key);
        let mut record: ChunkRecord = record.unwrap().unwrap();
        change(&mut record);
        self.put(Family::Chunks, key, &record);
    }

    fn usage(&self, inode: InodeId, change: impl FnOnce(&mut UsageRecord)) {
        self.change(Family::Usage, keys::inode(inode), change);
    }

    fn number(&self, key: SystemKey, value: u64) {
        self.put(Family::System, keys::system(key), &NumberRecord(value));
    }

    /// Recounts one record at a time.
    fn recount_within(&self, limits: Limits) -> Findings {
        let (view, mut recount) = (self.world.kv.view(), Recount::new(limits));
        loop {
            if let Some(findings) = recount.advance(&*view, &mut || false).unwrap() {
                return findings;
            }
        }
    }

    fn recount(&self) -> Findings {
        self.recount_within(SMALL)
    }

    fn correct(&mut self, findings: Findings) {
        let action = Action::CorrectCounts(findings.corrections);
        self.world.act(action).unwrap();
    }

    /// Checks the state with the independent checkers of the other tests, and with a recount.
    fn assert_consistent(&self) {
        assert_eq!(faults(&*self.world.kv), Vec::<String>::new());
        assert_eq!(miscounts(&*self.world.kv), Vec::<String>::new());
        assert_eq!(self.recount(), Findings::default());
    }

    fn files_using(&self, selection: &Selection, steps_are_long: bool) -> Vec<FileUse> {
        let (mut all, mut from) = (Vec::new(), None::<Vec<u8>>);
        loop {
            let state = &*self.world.kv;
            let page = files_using(state, selection, from.as_deref(), &mut || steps_are_long);
            let (files, next) = page.unwrap();
            all.extend(files);
            from = next;
            if from.is_none() {
                return all;
            }
        }
    }
}

/// Each wrong count as `PATH NAME RECORDED COUNTED`, with `!` if it is not repairable.
fn listed(findings: &Findings) -> Vec<String> {
    let lines = findings.wrong.found.iter().map(|wrong| {
        let subject = match wrong.subject {
            Subject::Cluster => "cluster".into(),
            Subject::Inode(_) => String::from_utf8_lossy(&wrong.path),
            Subject::Chunk(..) => "chunk".into(),
        };
        let (name, mark) = (wrong.count.name(), if wrong.repairable { "" } else { "!" });
        format!(
            "{subject} {name} {} {}{mark}",
            wrong.recorded, wrong.counted
        )
    });
    lines.collect()
}

type Plant = fn(&Scene);

#[test]
fn every_wrong_count_is_found_named_and_corrected() {
    let cases: [(Plant, &[&str]); 19] = [
        (
            |s| s.chunk(0, |c| c.references = 0),
            &["chunk references 0 1"],
        ),
        (
            |s| s.chunk(3, |c| c.references = 5),
            &["chunk references 5 1"],
        ),
        (
            |s| s.chunk(1, |c| c.referenced = 7),
            &["chunk referenced_bytes 7 1000"],
        ),
        (|s| s.inode(s.file, |i| i.links = 1), &["/d/a links 1 2"]),
        (|s| s.inode(s.file, |i| i.links = 9), &["/d/a links 9 2"]),
        (|s| s.inode(s.dir, |i| i.links = 2), &["/d links 2 1"]),
        (|s| s.inode(s.dir, |i| i.entries = 0), &["/d entries 0 2"]),
        (|s| s.inode(s.dir, |i| i.entries = 3), &["/d entries 3 2"]),
        (
            |s| s.inode(ROOT, |i| i.subdirectories = 0),
            &["/ subdirectories 0 3"],
        ),
        (
            |s| s.inode(s.file, |i| i.extents = 2),
            &["/d/a extents 2 1"],
        ),
        (
            |s| s.inode(s.file, |i| i.stored = 0),
            &["/d/a stored_bytes 0 1000"],
        ),
        (
            |s| s.inode(s.file, |i| i.xattr_names_len = 0),
            &["/d/a xattr_name_bytes 0 7"],
        ),
        (
            |s| s.inode(s.gone, |i| i.removed_names = 0),
            &["/d/gone removed_names 0 1"],
        ),
        (
            |s| s.usage(ROOT, |u| u.directories = 0),
            &["/ usage_directories 0 4"],
        ),
        (|s| s.usage(ROOT, |u| u.files = 7), &["/ usage_files 7 2"]),
        (
            |s| s.usage(s.dir, |u| u.bytes = 1),
            &["/ usage_bytes 2000 1001", "/d usage_bytes 1 1000"],
        ),
        (
            |s| {
                let key = s.world.record(s.gone).name;
                let record = load(&*s.world.kv, Family::Removed, &key);
                let record: RemovedRecord = record.unwrap().unwrap();
                s.put(Family::Removed, key, &RemovedRecord { bytes: 4, ..record });
            },
            &["/d usage_removed_bytes 1000 4", "/d/gone kept_bytes 4 1000"],
        ),
        (
            |s| s.number(SystemKey::UnreferencedChunks, 3),
            &["cluster unreferenced_chunks 3 0"],
        ),
        (
            |s| s.number(SystemKey::DoomedChunks, 3),
            &["cluster pending_deletes 3 0"],
        ),
    ];
    Scene::new().assert_consistent();
    for (plant, expected) in cases {
        let mut scene = Scene::new();
        plant(&scene);
        let before = scene.world.dump();
        let findings = scene.recount();
        assert_eq!(listed(&findings), expected);
        assert!(scene.world.dump() == before, "{expected:?}");
        scene.correct(findings);
        scene.assert_consistent();
    }
}

#[test]
fn counts_that_may_be_the_trace_of_a_lost_record_stay() {
    let cases: [(Plant, &[&str]); 4] = [
        (
            |s| s.delete(Family::Extents, keys::extent(s.file, FileOffset(0))),
            &[
                "/d/a extents 1 0!",
                "/d/a stored_bytes 1000 0!",
                "chunk references 1 0!",
                "chunk referenced_bytes 1000 0!",
            ],
        ),
        (
            |s| s.delete(Family::Dentries, keys::dentry(s.dir, b"b")),
            &["/d entries 2 1!", "/d/a links 2 1!"],
        ),
        (
            |s| s.delete(Family::Dentries, keys::dentry(ROOT, b"d")),
            &["/ entries 3 2!", "/ subdirectories 3 2!", "/d links 1 0!"],
        ),
        (
            |s| s.delete(Family::Chunks, keys::chunk(POOL, s.chunks[0])),
            &["chunk references 0 1!", "chunk referenced_bytes 0 1000!"],
        ),
    ];
    for (plant, expected) in cases {
        let scene = Scene::new();
        plant(&scene);
        let findings = scene.recount();
        assert_eq!(listed(&findings), expected);
        assert_eq!(findings.corrections.list, []);
    }
}

#[test]
fn corrections_fit_after_further_commands_and_apply_only_once() {
    let mut scene = Scene::new();
    scene.chunk(0, |chunk| chunk.references += 2);
    scene.usage(scene.dir, |usage| usage.bytes += 5);
    scene.inode(scene.dir, |dir| dir.entries += 1);
    let (findings, again) = (scene.recount(), scene.recount());
    let (world, dir) = (&mut scene.world, scene.dir);
    world.put(dir, "new", b"contents");
    let receipt = world.receipt(scene.chunks[0], 1_000);
    let second_extent = commit(scene.file, 5_000, 1_000, receipt);
    world.op(&root(), second_extent).unwrap();
    let to = world.mkdir(&root(), ROOT, "to", 0o755).unwrap().inode;
    let rename = Op::Rename {
        from: ROOT,
        from_name: b"d".to_vec(),
        to,
        to_name: b"d".to_vec(),
        mode: RenameMode::NoReplace,
    };
    world.op(&root(), rename).unwrap();
    scene.correct(findings);
    let repeated = scene.world.act(Action::CorrectCounts(again.corrections));
    assert_eq!(refusal(repeated), Code::Stale);
    scene.assert_consistent();
}

#[test]
fn a_correction_cancels_the_deletion_of_a_chunk_that_is_in_use() {
    let mut scene = Scene::new();
    let chunk = (POOL, scene.chunks[0]);
    scene.chunk(0, |chunk| chunk.references = 0);
    let (session, lost) = (scene.world.session, false);
    let world = &mut scene.world;
    world.act(Action::EndSession { session, lost }).unwrap();
    world.act(Action::Doom(vec![chunk])).unwrap();
    let is_pending = |scene: &Scene| {
        let key = keys::doomed(chunk.0, chunk.1);
        scene.world.kv.get(Family::Doomed, &key).unwrap().is_some()
    };
    assert!(is_pending(&scene));
    scene.correct(scene.recount());
    assert!(!is_pending(&scene));
    scene.assert_consistent();
}

#[test]
fn a_leaked_chunk_is_handed_to_garbage_collection() {
    let mut scene = Scene::new();
    scene.chunk(0, |chunk| chunk.references += 1);
    let receipt = scene.world.receipt(scene.chunks[4], 1_000);
    let overwrite = commit(scene.file, 0, 1_000, receipt);
    scene.world.op(&root(), overwrite).unwrap();
    let findings = scene.recount();
    assert_eq!(listed(&findings), ["chunk references 1 0"]);
    scene.correct(findings);
    let candidates = crate::contents::gc::unreferenced(&*scene.world.kv, None).unwrap();
    assert_eq!(candidates.chunks, [(POOL, scene.chunks[0])]);
    scene.assert_consistent();
}

#[test]
fn more_wrong_counts_than_fit_in_memory_are_corrected_in_rounds() {
    for (exact, listed) in [(8, 100), (1_000, 3)] {
        let mut scene = Scene::new();
        for index in 0..20 {
            let file = scene.world.put(scene.dir, &index.to_string(), b"x").inode;
            scene.inode(file, |file| file.stored = 0);
        }
        let limits = Limits {
            exact,
            listed,
            ..SMALL
        };
        let mut found = 0;
        loop {
            let findings = scene.recount_within(limits);
            let (count, more) = (findings.wrong.found.len(), findings.wrong.more);
            assert!((1..20).contains(&count), "{count}");
            found += count;
            scene.correct(findings);
            if !more {
                break;
            }
        }
        assert_eq!(found, 20);
        scene.assert_consistent();
    }
}

#[test]
fn files_are_named_wherever_they_are_kept() {
    let scene = Scene::new();
    let ranked = scene.chunks.iter().zip(1..);
    let ranked = ranked.map(|(chunk, rank)| (POOL, *chunk, rank));
    let selection = Selection::Chunks(ranked.collect());
    for steps_are_long in [false, true] {
        let found = scene.files_using(&selection, steps_are_long);
        let found: Vec<(&str, Kept, u8, u64)> = found
            .iter()
            .map(|file| {
                let path = std::str::from_utf8(&file.path).unwrap();
                (path, file.kept, file.rank, file.bytes)
            })
            .collect();
        let expected = [
            ("/d/a", Kept::Live, 1, 1_000),
            ("/d/gone", Kept::Removed, 2, 1_000),
            ("/tree/inner", Kept::Removed, 3, 1_000),
            ("/s/old", Kept::Live, 5, 1_000),
            ("/s/.snapshot/monday/old", Kept::Snapshot, 4, 1_000),
        ];
        assert_eq!(found, expected);
    }
}

#[test]
fn groups_are_selected_at_the_callers_pg_count() {
    let scene = Scene::new();
    let mut ranks = vec![0; 1 << 16];
    ranks[pg_of(scene.chunks[1], 1 << 16).0 as usize] = 2;
    let found = scene.files_using(&Selection::Groups(vec![(POOL, ranks)]), true);
    let found: Vec<_> = found.iter().map(|file| (file.inode, file.rank)).collect();
    assert_eq!(found, [(scene.gone, 2)]);
    let state = &*scene.world.kv;
    for (ranks, from) in [(3, None), (4, Some(&[][..])), (4, Some(&[1, 0][..]))] {
        let selection = Selection::Groups(vec![(POOL, vec![1; ranks])]);
        let refused = files_using(state, &selection, from, &mut || true);
        assert_eq!(refusal(refused), Code::Invalid);
    }
}
