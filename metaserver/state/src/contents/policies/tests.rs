use super::*;
use crate::contents::chunks::miscounts;
use crate::contents::conversion::testing::COLD;
use crate::contents::merge::Merged;
use crate::format::records::ChunkRecord;
use crate::machine::command::Action;
use crate::testing::consistency::each;
use crate::testing::data::{POOL, commit};
use crate::testing::{World, on_both, root};
use quarry_common::erasure::Scheme;
use quarry_common::ids::{ChunkId, FileOffset};
use quarry_common::limits::ERASURE_CHUNK_LEN_MIN as LARGE;
use quarry_common::wire::data::MergePart;
use quarry_common::wire::meta::convert::Skipped;
use quarry_common::wire::meta::{CloneRange, ExtentSource, Op, OpReply, View};
use std::time::Duration;

fn erasure(after_seconds: u32) -> Option<RedundancyPolicy> {
    Some(RedundancyPolicy::Erasure {
        scheme: Scheme::new(2, 2).unwrap(),
        after_seconds,
    })
}

fn change(dir: InodeId, policy: Option<RedundancyPolicy>, convert_back: bool) -> Action {
    Action::Policies(Change::Set {
        dir,
        policy,
        convert_back,
        remove: Vec::new(),
    })
}

fn prepare(world: &mut World) {
    world.add_disks(4);
    world.add_erasure_pool();
}

fn mkdir(world: &mut World, parent: InodeId, name: &str) -> InodeId {
    world.mkdir(&root(), parent, name, 0o755).unwrap().inode
}

/// Creates a file with a chunk of each length, which its writer can still commit.
fn write_open(world: &mut World, dir: InodeId, name: &str, lens: &[u32]) -> Vec<ChunkId> {
    let inode = world.put(dir, name, b"").inode;
    let first = world.grant(lens.len() as u32).first;
    let mut chunks = Vec::new();
    for (at, len) in (0..).zip(lens) {
        let chunk = ChunkId(first.0 + at);
        let op = commit(inode, at << 26, u64::from(*len), world.receipt(chunk, *len));
        world.op(&root(), op).unwrap();
        chunks.push(chunk);
    }
    chunks
}

fn close(world: &mut World, chunks: &[ChunkId]) {
    let mark = Action::Mark {
        session: world.session,
        marks: vec![(POOL, ChunkId(chunks[chunks.len() - 1].0 + 1))],
        open_chunks: Vec::new(),
    };
    world.act(mark).unwrap();
}

fn write(world: &mut World, dir: InodeId, name: &str, lens: &[u32]) -> Vec<ChunkId> {
    let chunks = write_open(world, dir, name, lens);
    close(world, &chunks);
    chunks
}

/// The due chunks and the waiting bytes of a whole scan in pages of `limit`. All data is a minute old.
fn scan(world: &World, limit: usize) -> (Vec<ChunkId>, u64) {
    let state = world.kv.view();
    let (policies, pass) = (policies(&*state).unwrap(), pass(&*state).unwrap());
    let selector = Selector::new(&policies, &pass);
    let version_before = |age: Duration| Version(if age.as_secs() <= 60 { u64::MAX } else { 0 });
    let (mut due, mut waiting) = (Vec::new(), 0);
    let mut next = selector.concerns(&*state).unwrap().then(Position::default);
    while let Some(from) = next {
        let page = selector
            .page(&*state, from, limit, &version_before)
            .unwrap();
        assert!(page.candidates.len() <= limit);
        for candidate in page.candidates {
            assert_eq!(candidate.scheme.is_none(), selector.converts_back());
            due.push(candidate.source.1);
        }
        waiting += page.waiting_bytes;
        next = page.next;
    }
    (due, waiting)
}

#[test]
fn the_nearest_policy_selects_each_large_chunk_once() {
    on_both(|world| {
        prepare(world);
        let cold = mkdir(world, InodeId::ROOT, "cold");
        let (deep, hot) = (mkdir(world, cold, "deep"), mkdir(world, cold, "hot"));
        write(world, InodeId::ROOT, "outside", &[LARGE]);
        let mut expected = write(world, deep, "long", &[LARGE; 7]);
        let overridden = write(world, hot, "overridden", &[LARGE]);
        let mixed = write(world, cold, "mixed", &[1_000, LARGE]);
        expected.push(mixed[1]);
        assert_eq!(scan(world, 9), (vec![], 0));

        world.act(change(cold, erasure(60), false)).unwrap();
        let replicas = Some(RedundancyPolicy::Replicas);
        world.act(change(hot, replicas, false)).unwrap();
        for limit in [1, 2, usize::MAX] {
            assert_eq!(scan(world, limit), (expected.clone(), 0), "{limit}");
        }
        world.convert(expected.remove(3));
        assert_eq!(scan(world, 2).0, expected);
        world.act(change(hot, None, false)).unwrap();
        assert!(scan(world, 2).0.contains(&overridden[0]));
    });
}

#[test]
fn young_and_open_chunks_wait() {
    let world = &mut World::in_memory();
    prepare(world);
    let chunks = write_open(world, InodeId::ROOT, "f", &[LARGE]);
    let waiting = (vec![], u64::from(LARGE));
    world
        .act(change(InodeId::ROOT, erasure(60), false))
        .unwrap();
    assert_eq!(scan(world, 9), waiting);
    close(world, &chunks);
    assert_eq!(scan(world, 9), (chunks, 0));
    world
        .act(change(InodeId::ROOT, erasure(61), false))
        .unwrap();
    assert_eq!(scan(world, 9), waiting);
}

#[test]
fn removed_files_and_trees_are_not_selected() {
    let world = &mut World::in_memory();
    prepare(world);
    let tree = mkdir(world, InodeId::ROOT, "tree");
    write(world, tree, "f", &[LARGE]);
    write(world, InodeId::ROOT, "g", &[LARGE]);
    for dir in [InodeId::ROOT, tree] {
        world.act(change(dir, erasure(0), false)).unwrap();
    }
    assert_eq!(scan(world, 9).0.len(), 2);
    world.unlink(&root(), InodeId::ROOT, "g").unwrap();
    let remove = Op::RemoveTree {
        parent: InodeId::ROOT,
        name: b"tree".to_vec(),
        snapshots: false,
    };
    world.op(&root(), remove).unwrap();
    assert_eq!(scan(world, 9), (vec![], 0));
}

#[test]
fn a_tree_is_converted_back_once_and_before_anything_else() {
    let world = &mut World::in_memory();
    prepare(world);
    let dir = mkdir(world, InodeId::ROOT, "back");
    let inside = write(world, dir, "f", &[LARGE, LARGE]);
    let outside = write(world, InodeId::ROOT, "g", &[LARGE, LARGE]);
    world.convert(inside[0]);
    world.convert(outside[0]);
    world.act(change(InodeId::ROOT, erasure(0), false)).unwrap();
    let replicas = Some(RedundancyPolicy::Replicas);
    world.act(change(dir, replicas, true)).unwrap();
    assert_eq!(scan(world, 9).0, [inside[0]]);

    let done = PassRecord {
        converted_back_until: policies(&*world.kv).unwrap().changed_at,
        ..PassRecord::default()
    };
    world.act(Action::Policies(Change::Pass(done))).unwrap();
    assert_eq!(scan(world, 9).0, [outside[1]]);
}

#[test]
fn policies_within_a_tree_and_of_missing_directories_are_obsolete() {
    let world = &mut World::in_memory();
    let top = mkdir(world, InodeId::ROOT, "top");
    let (below, beside) = (mkdir(world, top, "a"), mkdir(world, InodeId::ROOT, "b"));
    let dirs = [InodeId::ROOT, below, beside, InodeId(999)];
    assert_eq!(obsolete(&*world.kv, &dirs, None).unwrap(), [InodeId(999)]);
    let replaced = obsolete(&*world.kv, &dirs, Some(top)).unwrap();
    assert_eq!(replaced, [below, InodeId(999)]);
}

#[test]
fn the_number_of_policies_and_the_pace_are_limited() {
    let world = &mut World::in_memory();
    let rule = Rule {
        policy: RedundancyPolicy::Replicas,
        convert_back_at: None,
    };
    let dirs = (1..=POLICIES_MAX as u64).map(InodeId);
    let full = PoliciesRecord {
        rules: dirs.map(|dir| (dir, rule)).collect(),
        ..PoliciesRecord::default()
    };
    let mut batch = quarry_metaserver_store::Batch::new();
    batch.put(Family::System, POLICIES.to_vec(), full.to_bytes());
    world.kv.write(&batch).unwrap();

    let one_more = change(InodeId(9_999), erasure(0), false);
    assert_eq!(world.act(one_more.clone()).unwrap_err().code, Code::TooBig);
    let pace = Action::Policies(Change::SetPace(101));
    assert_eq!(world.act(pace).unwrap_err().code, Code::Invalid);
    assert_eq!(policies(&*world.kv).unwrap(), full);
    world.act(change(InodeId(7), None, false)).unwrap();
    world.act(one_more).unwrap();
}

const KIB: u32 = 1 << 10;

/// A world with a 2+2 policy on its root, and an empty file.
fn with_file() -> (World, InodeId) {
    let mut world = World::in_memory();
    prepare(&mut world);
    world.act(change(InodeId::ROOT, erasure(0), false)).unwrap();
    let inode = world.put(InodeId::ROOT, "f", b"").inode;
    (world, inode)
}

/// Appends `count` chunks of `len` bytes, which their writer can still commit.
fn append_open(world: &mut World, inode: InodeId, count: u32, len: u32) -> Vec<ChunkId> {
    let first = world.grant(count).first;
    let chunks: Vec<_> = (first.0..).take(count as usize).map(ChunkId).collect();
    for chunk in &chunks {
        let op = commit(
            inode,
            world.record(inode).size,
            len.into(),
            world.receipt(*chunk, len),
        );
        world.op(&root(), op).unwrap();
    }
    chunks
}

fn append(world: &mut World, inode: InodeId, count: u32, len: u32) {
    let chunks = append_open(world, inode, count, len);
    close(world, &chunks);
    let whole = vec![(inode, world.record(inode).data_version)];
    world.act(Action::Whole(whole)).unwrap();
}

/// Appends a clone of all of `from` to `to`.
fn append_clone(world: &mut World, from: InodeId, to: InodeId) {
    let range = CloneRange {
        view: View::Live,
        from,
        from_offset: FileOffset(0),
        len: world.record(from).size,
        to,
        to_offset: FileOffset(world.record(to).size),
    };
    world.op(&root(), Op::Clone(range)).unwrap();
}

/// The sum of all pages. All data is old enough.
fn survey(world: &World, packed_until: Option<Position>) -> Survey {
    let (state, map) = (world.kv.view(), world.map());
    let (policies, pass) = (policies(&*state).unwrap(), pass(&*state).unwrap());
    let options = ScanOptions {
        topology: &map.topology,
        version_before: &|_| Version(u64::MAX),
        is_full: &|_| false,
        packed_until,
    };
    let (mut all, mut next) = (Survey::default(), Some(Position::default()));
    while let Some(from) = next {
        let found = Selector::new(&policies, &pass)
            .survey(&*state, from, &options)
            .unwrap();
        all.packs.extend(found.packs);
        all.page.candidates.extend(found.page.candidates);
        all.page.waiting_bytes += found.page.waiting_bytes;
        all.skipped = all.skipped.plus(found.skipped);
        next = found.page.next;
    }
    all
}

/// The bytes of all replicas and fragments that are needed.
fn on_disks(world: &World) -> u64 {
    let mut sum = 0;
    each(&*world.kv, Family::Chunks, |_, value| {
        let record = ChunkRecord::from_bytes(value).unwrap();
        if record.is_stored() {
            sum += u64::from(record.len_per_member()) * record.fragment_crcs().len().max(3) as u64;
        }
    });
    sum
}

/// Combines and converts like the leader, checks that no step takes more space, and returns the number of merges.
fn settle(world: &mut World) -> usize {
    let packs = survey(world, None).packs;
    for Pack { at, job, .. } in &packs {
        let before = on_disks(world);
        let (session, chunk) = world.worker_session(POOL);
        let len: u64 = job.parts.iter().map(MergePart::len).sum();
        let runs = job
            .runs
            .iter()
            .map(|run| (FileOffset(run.start), run.len() as u32));
        let merged = Merged {
            inode: at.inode,
            until: job.until,
            runs: runs.collect(),
            receipt: world.receipt(chunk, len as u32),
        };
        world.act(Action::Merge { session, merged }).unwrap();
        world.end_session(session);
        assert!(on_disks(world) <= before, "combining has duplicated data");
    }
    while let Some(candidate) = survey(world, None).page.candidates.pop() {
        let before = on_disks(world);
        world.convert(candidate.source.1);
        assert!(on_disks(world) < before, "{candidate:?}");
    }
    assert_eq!(survey(world, None).first_due(), None);
    assert_eq!(miscounts(&*world.kv), Vec::<String>::new());
    packs.len()
}

fn coded_len(world: &World, view: View, inode: InodeId) -> u64 {
    let extents = world.extents_of(view, inode).extents.into_iter();
    let coded = extents
        .filter(|extent| matches!(extent.source, ExtentSource::Chunk { pool, .. } if pool == COLD));
    coded.map(|extent| extent.len).sum()
}

#[test]
fn a_large_file_is_converted_whatever_the_length_of_its_chunks() {
    // The last two exceed a window, and the extents of one merge.
    for (count, len, packs) in [
        (3, 2_560 * KIB, 0),
        (100, 50_000, 1),
        (70, 1_024 * KIB, 2),
        (4_400, KIB, 2),
    ] {
        let (mut world, inode) = with_file();
        for _ in 0..count / 100 {
            append(&mut world, inode, 100, len);
        }
        if count % 100 > 0 {
            append(&mut world, inode, count % 100, len);
        }
        let (before, found) = (world.stat(inode).unwrap(), survey(&world, None));
        assert_eq!(found.due_bytes(), before.size, "{len}");
        assert_eq!(settle(&mut world), packs, "{len}");
        assert_eq!(coded_len(&world, View::Live, inode), before.size, "{len}");
        assert_eq!(world.stat(inode).unwrap(), before);
    }
}

#[test]
fn snapshots_of_a_growing_file_share_its_combined_chunk() {
    let (mut world, inode) = with_file();
    let (dir, mut views) = (InodeId::ROOT, Vec::new());
    for name in ["a", "b", "c"] {
        append(&mut world, inode, 40, 50_000);
        let Ok(OpReply::Snapshot(taken)) = world.op(
            &root(),
            Op::TakeSnapshot {
                dir,
                name: name.into(),
            },
        ) else {
            panic!("no snapshot")
        };
        views.push((
            View::Snapshot { dir, at: taken.at },
            world.record(inode).size,
        ));
    }
    assert_eq!(settle(&mut world), 1);
    assert_eq!(world.record(inode).extents, 3);
    for (view, size) in views {
        assert_eq!(coded_len(&world, view, inode), size);
    }
}

#[test]
fn cloned_chunks_are_converted_in_place_or_reported() {
    for is_same_file in [false, true] {
        let (mut world, inode) = with_file();
        append(&mut world, inode, 16, 256 * KIB);
        append(&mut world, inode, 10, 50_000);
        let other = world.put(InodeId::ROOT, "clone", b"").inode;
        append_clone(&mut world, inode, if is_same_file { inode } else { other });
        assert_eq!(settle(&mut world), 0);
        let coded = [inode, other].map(|file| coded_len(&world, View::Live, file));
        assert_eq!(coded[0] + coded[1], 8 << 20);
        let expected = Skipped {
            shared_chunks: 1_000_000,
            ..Skipped::default()
        };
        assert_eq!(survey(&world, None).skipped, expected);
    }
}

#[test]
fn small_files_and_isolated_chunks_are_reported() {
    let (mut world, inode) = with_file();
    append(&mut world, inode, 1, LARGE);
    append(&mut world, inode, 2, 1_000);
    write(&mut world, InodeId::ROOT, "small", &[LARGE - 1]);
    assert_eq!(settle(&mut world), 0);
    let expected = Skipped {
        small_files: u64::from(LARGE - 1),
        shared_chunks: 0,
        isolated_chunks: 2_000,
    };
    assert_eq!(survey(&world, None).skipped, expected);
}

#[test]
fn a_short_combined_chunk_waits_for_younger_chunks_and_is_tried_once_in_a_pass() {
    let (mut world, inode) = with_file();
    append(&mut world, inode, 1, LARGE);
    append(&mut world, inode, 9, 50_000);
    let open = append_open(&mut world, inode, 1, 50_000);
    assert_eq!(settle(&mut world), 0);
    assert_eq!(survey(&world, None).page.waiting_bytes, 500_000);
    close(&mut world, &open);
    let found = survey(&world, None);
    assert_eq!(found.due_bytes(), 500_000);
    assert_eq!(survey(&world, found.first_due()).first_due(), None);
}

#[test]
fn only_the_fragmented_window_of_a_listed_file_waits_for_merging() {
    let (mut world, inode) = with_file();
    append(&mut world, inode, 1, 64 << 20);
    let records = append_open(&mut world, inode, 300, 10_000);
    close(&mut world, &records);
    let found = survey(&world, None);
    assert_eq!(
        (found.due_bytes(), found.page.waiting_bytes),
        (64 << 20, 3_000_000)
    );
}
