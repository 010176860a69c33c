//! Tests of what readers and listings see after a conversion, and of the collection of its old copies.

mod conditions;

use super::testing::{COLD, scheme};
use super::*;
use crate::contents::chunks::miscounts;
use crate::contents::extents::find;
use crate::contents::gc::{self, ChunkStatus};
use crate::contents::group_listing::group_chunks;
use crate::format::records::Record;
use crate::fsck::{Limits, Recount, files_using};
use crate::machine::command::Action;
use crate::sessions::session::OpenRanges;
use crate::testing::consistency::faults;
use crate::testing::data::{POOL, commit, registration};
use crate::testing::{World, on_both, root};
use quarry_common::Code;
use quarry_common::ids::{DiskId, FileOffset, InodeId, PgId, SessionId, Version};
use quarry_common::token::FragmentReceipt;
use quarry_common::wire::data::MergePart;
use quarry_common::wire::meta::fsck::Selection;
use quarry_common::wire::meta::{
    CloneRange, CodedChunk, ExtentSource, FileRange, GatewayAnswer, GatewayRead, NewExtent, Op,
    OpReply, Read, ReadReply, SnapshotChange, Source, View,
};
use quarry_metaserver_store::Batch;

const ROOT: InodeId = InodeId::ROOT;
const LEN: u32 = 16 << 20;

/// Five hosts, an erasure pool, and the file `/f` of one chunk, which its session can still commit.
fn open_file(world: &mut World) -> (InodeId, ChunkId) {
    world.add_disks(5);
    world.add_erasure_pool();
    let chunk = world.grant(10).first;
    let receipt = world.receipt(chunk, LEN);
    (world.file_of("f", receipt).unwrap(), chunk)
}

fn close(world: &mut World, chunk: ChunkId) {
    world.mark(ChunkId(chunk.0 + 1), &[]);
}

fn closed_file(world: &mut World) -> (InodeId, ChunkId) {
    let (file, chunk) = open_file(world);
    close(world, chunk);
    (file, chunk)
}

/// A worker's session, and its conversion of `source` to the form of `pool`.
fn prepare(world: &mut World, source: ChunkId, pool: PoolId) -> (SessionId, Conversion) {
    let (session, target) = world.worker_session(pool);
    (session, world.conversion(source, (pool, target)))
}

fn fragments(conversion: &mut Conversion) -> &mut FragmentReceipt {
    match &mut conversion.to {
        Target::Fragments(receipt) => receipt,
        Target::Replicas(_) => panic!("not a conversion to fragments"),
    }
}

fn propose(world: &mut World, session: SessionId, conversion: &Conversion) -> Result<()> {
    let action = Action::Convert {
        session,
        conversion: conversion.clone(),
    };
    world.act(action).map(drop)
}

/// The code of a refusal, which must have changed no chunk record.
fn refused(world: &mut World, session: SessionId, conversion: &Conversion) -> Code {
    let before = records(world);
    let error = propose(world, session, conversion).unwrap_err();
    assert_eq!(records(world), before, "{error}");
    check(world);
    error.code
}

fn records(world: &World) -> Vec<(Family, Vec<u8>, Vec<u8>)> {
    let mut all = world.dump();
    all.retain(|(family, ..)| matches!(family, Family::Chunks | Family::Doomed));
    all
}

fn check(world: &World) {
    let mut wrong = miscounts(&*world.kv);
    wrong.extend(faults(&*world.kv));
    assert_eq!(wrong, Vec::<String>::new());
}

fn status(world: &World, (pool, chunk): (PoolId, ChunkId)) -> ChunkStatus {
    let open = OpenRanges::of(&*world.kv);
    gc::chunk_status(&world.map().topology, &open, pool, chunk).unwrap()
}

/// One round of garbage collection, as the leader and the disks run it. Returns the chunks that were deleted.
fn collect(world: &mut World) -> Vec<(PoolId, ChunkId)> {
    let mut chunks = gc::unreferenced(&*world.kv, None).unwrap().chunks;
    world.act(Action::Doom(chunks.clone())).unwrap();
    chunks.retain(|chunk| status(world, *chunk) == ChunkStatus::Doomed);
    report_gone(world, &chunks);
    chunks
}

fn report_gone(world: &mut World, chunks: &[(PoolId, ChunkId)]) {
    for disk in (1..=5).map(|disk| Some(DiskId(disk))) {
        let chunks = chunks.to_vec();
        world.act(Action::Gone { disk, chunks }).unwrap();
    }
    check(world);
}

/// The chunk from which a client would read the first extent of a file.
fn read_from(world: &World, view: View, file: InodeId) -> (PoolId, ChunkId) {
    match &world.extents_of(view, file).extents[0].source {
        ExtentSource::Chunk {
            pool,
            chunk,
            chunk_len,
            capability,
            ..
        } => {
            assert_eq!((capability.pool, capability.first), (*pool, *chunk));
            assert_eq!(*chunk_len, LEN);
            (*pool, *chunk)
        }
        other => panic!("{other:?}"),
    }
}

fn listing(world: &World, pool: PoolId) -> Vec<CodedChunk> {
    let (chunks, _) = group_chunks(&*world.kv, pool, (PgId(0), 1), None).unwrap();
    chunks
}

fn remove(world: &mut World, name: &str, file: InodeId) {
    world.unlink(&root(), ROOT, name).unwrap();
    assert_eq!(world.purge(vec![file], 1_000).0, [file]);
}

fn clone_of(world: &mut World, from: InodeId, name: &str) -> InodeId {
    let to = world.put(ROOT, name, b"").inode;
    let range = CloneRange {
        view: View::Live,
        from,
        from_offset: FileOffset(0),
        len: LEN.into(),
        to,
        to_offset: FileOffset(0),
    };
    world.op(&root(), Op::Clone(range)).unwrap();
    to
}

fn place(world: &mut World, chunk: ChunkId, change: impl FnOnce(&mut [Option<DiskId>])) {
    let map = world.map();
    let (pg, row) = map.locate(COLD, chunk).unwrap();
    let mut members: Vec<_> = row.chain().map(Some).collect();
    change(&mut members);
    let place = Action::Place {
        epoch: map.epoch,
        pool: COLD,
        rows: vec![(pg, members)],
    };
    world.act(place).unwrap();
}

#[test]
fn files_clones_and_snapshots_switch_at_once_and_no_inode_changes() {
    on_both(|world| {
        let (file, source) = closed_file(world);
        let clone = clone_of(world, file, "g");
        let (dir, name) = (ROOT, b"s".to_vec());
        let taken = world.op(&root(), Op::TakeSnapshot { dir, name });
        let Ok(OpReply::Snapshot(snapshot)) = taken else {
            panic!("{taken:?}");
        };
        let at = snapshot.at;
        remove(world, "f", file);
        let namespace = |world: &World| {
            let mut all = world.dump();
            all.retain(|it| !matches!(it.0, Family::Chunks | Family::System | Family::Sessions));
            all.retain(|it| it.0 != Family::Map);
            all
        };
        let before = namespace(world);
        let target = (COLD, world.convert(source));
        assert_eq!(namespace(world), before);
        let later = clone_of(world, clone, "h");
        assert_eq!(read_from(world, View::Live, clone), target);
        assert_eq!(read_from(world, View::Live, later), target);
        assert_eq!(read_from(world, View::Snapshot { dir, at }, file), target);
        assert_eq!(collect(world), [(POOL, source)]);

        // The snapshot alone keeps the fragments.
        remove(world, "g", clone);
        remove(world, "h", later);
        assert_eq!(collect(world), []);
        assert_eq!(read_from(world, View::Snapshot { dir, at }, file), target);
        let change = SnapshotChange::Delete;
        let delete = Op::ChangeSnapshot { dir, at, change };
        world.op(&root(), delete).unwrap();
        while world.purge(Vec::new(), 1_000).1 {}
        assert_eq!(collect(world), [(POOL, source)]);
        assert_eq!(collect(world), [target]);
    });
}

#[test]
fn repair_and_fsck_find_the_target_and_not_the_source() {
    let world = &mut World::in_memory();
    let (file, source) = closed_file(world);
    let original = listing(world, POOL).remove(0);
    let target = world.convert(source);
    let expected = CodedChunk {
        chunk: target,
        fragment_crcs: (100..104).map(Crc).collect(),
        ..original
    };
    assert_eq!(listing(world, POOL), []);
    assert_eq!(listing(world, COLD), [expected]);
    assert_eq!(
        world.act(Action::Doom(vec![(COLD, target)])).map(drop),
        Ok(())
    );
    assert_eq!(status(world, (COLD, target)), ChunkStatus::Referenced);
    let users = |pool: PoolId, chunk: ChunkId| {
        let selection = Selection::Chunks(vec![(pool, chunk, 1)]);
        let (files, _) = files_using(&*world.kv, &selection, None, &mut || true).unwrap();
        let users = files.into_iter().map(|file| (file.path, file.chunk));
        users.collect::<Vec<_>>()
    };
    assert_eq!(users(POOL, source), []);
    assert_eq!(users(COLD, target), [(b"/f".to_vec(), (COLD, target))]);

    let range = FileRange {
        inode: file,
        offset: 0,
        len: 10,
    };
    let (view, read) = (View::Live, GatewayRead::Chunks(vec![range]));
    let located = GatewayAnswer::Chunks(vec![Ok(vec![(COLD, target, 10)])]);
    let answer = world.read(&root(), Read::Gateway { view, read });
    assert_eq!(answer, Ok(ReadReply::Gateway(located)));
}

#[test]
fn the_replicas_go_first_then_the_forwarding_record_then_the_fragments() {
    let world = &mut World::in_memory();
    let (file, source) = closed_file(world);
    let target = (COLD, world.convert(source));
    let expected = Totals {
        chunks: 1,
        bytes: LEN.into(),
        fragment_bytes: scheme().stored_len(LEN),
    };
    assert_eq!(collect(world), [(POOL, source)]);
    assert_eq!(collect(world), []);
    assert_eq!(read_from(world, View::Live, file), target);
    assert_eq!(totals(&*world.kv, COLD), Ok(expected));

    // A disk that was away returns with a replica.
    assert_eq!(world.doom(&[source]), 1);
    report_gone(world, &[(POOL, source)]);
    assert_eq!(read_from(world, View::Live, file), target);

    remove(world, "f", file);
    assert_eq!(status(world, target), ChunkStatus::Referenced);
    assert_eq!(collect(world), [(POOL, source)]);
    assert_eq!(collect(world), [target]);
    assert_eq!(records(world), []);
    assert_eq!(totals(&*world.kv, COLD), Ok(Totals::default()));
}

#[test]
fn a_file_may_be_deleted_before_or_while_its_replicas_are_collected() {
    for is_doomed in [false, true] {
        let world = &mut World::in_memory();
        let (file, source) = closed_file(world);
        let target = (COLD, world.convert(source));
        if is_doomed {
            assert_eq!(world.doom(&[source]), 1);
        }
        remove(world, "f", file);
        check(world);
        assert_eq!(collect(world), [(POOL, source)]);
        assert_eq!(collect(world), [target]);
        assert_eq!(records(world), []);
    }
}

#[test]
fn a_count_that_passes_through_zero_releases_nothing() {
    for has_replicas in [false, true] {
        let world = &mut World::in_memory();
        let (file, source) = closed_file(world);
        let target = (COLD, world.convert(source));
        if !has_replicas {
            collect(world);
        }
        let mut txn = Txn::new(&*world.kv);
        txn.load_level().unwrap();
        for sign in [-1, 1] {
            chunks::refer(&mut txn, POOL, source, sign, sign * i64::from(LEN)).unwrap();
        }
        let batch = txn.into_batch().unwrap();
        world.kv.write(&batch).unwrap();
        assert_eq!(collect(world), [(POOL, source)]);
        assert_eq!(collect(world), []);
        assert_eq!(read_from(world, View::Live, file), target);
    }
}

#[test]
fn converting_back_repoints_the_source_and_releases_the_fragments() {
    let world = &mut World::in_memory();
    let (file, source) = closed_file(world);
    let coded = (COLD, world.convert(source));
    collect(world);
    let (session, chunk) = world.worker_session(POOL);
    let good = world.conversion(source, (POOL, chunk));
    let other_bytes = Conversion {
        to: Target::Replicas(world.replica_receipt((POOL, chunk), LEN, Crc(!good.crc.0))),
        ..good.clone()
    };
    assert_eq!(refused(world, session, &other_bytes), Code::BadReceipt);
    propose(world, session, &good).unwrap();
    world.end_session(session);
    assert_eq!(read_from(world, View::Live, file), (POOL, chunk));
    assert_eq!(collect(world), [coded]);
    assert_eq!(listing(world, POOL)[0].chunk, chunk);
    assert_eq!(totals(&*world.kv, COLD), Ok(Totals::default()));
    assert_eq!(locate(&*world.kv, (POOL, chunk)), Ok(None), "not a source");

    let again = (COLD, world.convert(source));
    assert_eq!(read_from(world, View::Live, file), again);
    assert_eq!(collect(world), [(POOL, chunk)]);
}

#[test]
fn merging_reads_a_converted_chunk_from_its_target() {
    let world = &mut World::in_memory();
    let (inode, source) = closed_file(world);
    let target = world.convert(source);
    let hole = NewExtent {
        offset: FileOffset(0),
        len: 15 << 20,
        source: Source::Punch,
    };
    let punch = Op::CommitExtents {
        inode,
        extents: vec![hole],
        receipts: Vec::new(),
        size: None,
        mtime: None,
    };
    world.op(&root(), punch).unwrap();
    let found = find(
        &*world.kv,
        inode,
        &world.record(inode),
        0,
        Version(u64::MAX),
    );
    let rest = MergePart::Chunk {
        pool: COLD,
        chunk: target,
        offset: 15 << 20,
        len: 1 << 20,
    };
    assert_eq!(found.unwrap().job.unwrap().parts, [rest]);
}

#[test]
fn a_damaged_record_deletes_neither_copy() {
    let damaged = |damage: &dyn Fn(&mut Batch, ChunkId, ChunkId, ChunkRecord)| {
        let mut world = World::in_memory();
        let (_, source) = closed_file(&mut world);
        let (target, mut batch) = (world.convert(source), Batch::new());
        let record = record_of(&*world.kv, (COLD, target)).unwrap().unwrap();
        damage(&mut batch, source, target, record);
        world.kv.write(&batch).unwrap();
        (world, source, target)
    };
    let repair = |world: &mut World| {
        let findings = Recount::new(Limits::default()).advance(&*world.kv, &mut || true);
        let corrections = findings.unwrap().unwrap().corrections;
        world.act(Action::CorrectCounts(corrections)).unwrap();
    };

    // The replicas stay until fsck has restored the target's reference.
    let (mut world, source, _) = damaged(&|batch, _, target, mut record| {
        record.references = 0;
        batch.put(Family::Chunks, keys::chunk(COLD, target), record.to_bytes());
    });
    assert_eq!(world.doom(&[source]), 0);
    repair(&mut world);
    assert_eq!(collect(&mut world), [(POOL, source)]);

    // The target's reference is the last trace of a lost forwarding record, so fsck keeps it.
    let (mut world, _, target) = damaged(&|batch, source, _, _| {
        batch.delete(Family::Chunks, keys::chunk(POOL, source));
    });
    repair(&mut world);
    assert_eq!(status(&world, (COLD, target)), ChunkStatus::Referenced);
}

#[test]
fn conversions_give_one_state_on_both_backends_and_across_restarts() {
    let run = |mut world: World, restarts: bool| {
        let (_, source) = closed_file(&mut world);
        for pool in [COLD, POOL, COLD] {
            if restarts {
                world.restart();
            }
            world.convert_to(source, pool);
            collect(&mut world);
        }
        world.dump()
    };
    assert_eq!(run(World::in_memory(), false), run(World::on_disk(), true));
}
