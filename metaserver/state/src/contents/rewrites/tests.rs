//! Tests of which replaced chunks an older copy of the state needs.

use super::*;
use crate::contents::conversion::testing::{COLD, COLD_GROUPS};
use crate::contents::group_listing::{chunks_to_repair, group_chunks};
use crate::contents::merge::Merged;
use crate::machine::command::Action;
use crate::testing::data::{POOL, commit};
use crate::testing::{World, root};
use quarry_common::ids::{FileOffset, InodeId, Version};
use quarry_common::map::pg_of;
use quarry_common::wire::meta::Op;

const LEN: u32 = 8 << 20;

/// An empty file in a cluster with an erasure pool.
struct Scene {
    world: World,
    file: InodeId,
    next: ChunkId,
}

impl Scene {
    fn at(level: FeatureLevel) -> Scene {
        let mut world = World::in_memory();
        world.add_disks(5);
        world.add_erasure_pool();
        world.act(Action::RaiseFeatureLevel(level.0)).unwrap();
        let (file, next) = (
            world.put(InodeId::ROOT, "f", b"").inode,
            world.grant(1_000).first,
        );
        Scene { world, file, next }
    }

    fn close(&mut self) -> Chunk {
        let chunk = self.next;
        self.next.0 += 1;
        self.world.mark(self.next, &[]);
        (POOL, chunk)
    }

    fn write(&mut self, offset: u32, len: u32) -> Chunk {
        let op = commit(
            self.file,
            offset.into(),
            len.into(),
            self.world.receipt(self.next, len),
        );
        self.world.op(&root(), op).unwrap();
        self.close()
    }

    fn merge(&mut self, runs: &[(u64, u32)]) -> Chunk {
        let merged = Merged {
            inode: self.file,
            until: Version(u64::MAX),
            runs: runs
                .iter()
                .map(|(offset, len)| (FileOffset(*offset), *len))
                .collect(),
            receipt: self
                .world
                .receipt(self.next, runs.iter().map(|run| run.1).sum()),
        };
        let session = self.world.session;
        self.world.act(Action::Merge { session, merged }).unwrap();
        self.close()
    }

    fn needed<const N: usize>(&self, chunks: [Chunk; N]) -> [bool; N] {
        chunks.map(|chunk| needed_before(&*self.world.kv, chunk).unwrap().is_some())
    }

    fn records(&self) -> usize {
        let all = self.world.dump().into_iter();
        all.filter(|(_, key, _)| key.starts_with(PREFIX)).count()
    }
}

#[test]
fn every_copy_in_a_chain_of_rewrites_is_needed_until_the_file_changes() {
    let mut scene = Scene::at(FeatureLevel::V3);
    let written = scene.write(0, LEN);
    assert_eq!(scene.needed([written]), [false]);
    let combined = scene.merge(&[(0, LEN)]);
    let coded = (COLD, scene.world.convert(combined.1));
    let decoded = (POOL, scene.world.convert_to(combined.1, POOL));
    scene.merge(&[(0, LEN)]);
    let old = [written, combined, coded, decoded];
    assert_eq!(scene.needed(old), [true; 4]);
    scene.write(LEN, 100);
    assert_eq!(scene.needed(old), [true; 4], "after an append");
    scene.write(0, 100);
    assert_eq!(scene.needed(old), [false; 4]);
}

#[test]
fn a_later_merge_does_not_revive_the_copies_from_before_an_overwrite() {
    let mut scene = Scene::at(FeatureLevel::V3);
    let (first, second) = (scene.write(0, LEN), scene.merge(&[(0, LEN)]));
    scene.write(0, 100);
    scene.merge(&[(0, LEN)]);
    assert_eq!(scene.needed([first, second]), [false, true]);
}

#[test]
fn many_partial_merges_are_no_change_and_keep_the_record_small() {
    let mut scene = Scene::at(FeatureLevel::V3);
    let old = [scene.write(0, LEN), scene.merge(&[(0, LEN)])];
    for part in 0..2 * REWRITES_MAX as u64 {
        scene.merge(&[(part * 100, 100)]);
        assert_eq!(scene.needed(old), [true; 2]);
        assert!(rewrites_of(&*scene.world.kv, old[1]).unwrap().len() <= REWRITES_MAX);
    }
}

#[test]
fn data_in_a_snapshot_stays_needed_when_the_file_changes() {
    let mut scene = Scene::at(FeatureLevel::V3);
    let shown = scene.write(0, 100);
    let (dir, name) = (InodeId::ROOT, b"s".to_vec());
    scene
        .world
        .op(&root(), Op::TakeSnapshot { dir, name })
        .unwrap();
    let later = scene.write(200, 100);
    scene.merge(&[(0, 100), (200, 100)]);
    scene.write(0, 300);
    assert_eq!(scene.needed([shown, later]), [true, false]);
}

#[test]
fn old_fragments_are_repaired_until_they_are_marked_for_deletion() {
    let mut scene = Scene::at(FeatureLevel::V3);
    let source = scene.write(0, LEN);
    let coded = scene.world.convert(source.1);
    scene.world.convert_to(source.1, POOL);
    let group = (pg_of(coded, COLD_GROUPS), COLD_GROUPS);
    let repaired = |world: &World| {
        chunks_to_repair(&*world.kv, COLD, group, None)
            .unwrap()
            .0
            .len()
    };
    assert!(
        group_chunks(&*scene.world.kv, COLD, group, None)
            .unwrap()
            .0
            .is_empty()
    );
    assert_eq!((repaired(&scene.world), scene.records()), (1, 2));
    scene
        .world
        .act(Action::Doom(vec![source, (COLD, coded)]))
        .unwrap();
    assert_eq!((repaired(&scene.world), scene.records()), (0, 0));
}

#[test]
fn level_2_records_nothing() {
    let mut scene = Scene::at(FeatureLevel::V2);
    scene.write(0, LEN);
    let merged = scene.merge(&[(0, LEN)]);
    scene.world.convert(merged.1);
    assert_eq!(scene.records(), 0);
}
