use super::*;
use crate::machine::command::Action;
use crate::testing::data::{POOL, commit};
use crate::testing::{World, on_both, root};
use quarry_common::erasure::Scheme;
use quarry_common::ids::ChunkId;
use quarry_common::limits::ERASURE_CHUNK_LEN_MIN as LARGE;
use quarry_common::wire::meta::Op;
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
        let mixed = write(world, cold, "mixed", &[LARGE - 1, LARGE]);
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
