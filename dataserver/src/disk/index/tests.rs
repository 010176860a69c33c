//! Tests of the index.

use super::keys::parse_key;
use super::*;
use crate::disk::format::name::orders_of;
use quarry_common::ids::{ChunkId, ClusterId, DiskId, PoolId};
use quarry_common::map::pg_of;

pub(super) const IDENTITY_1: DiskIdentity = DiskIdentity {
    cluster: ClusterId([1; 16]),
    disk: DiskId(1),
};

pub(super) fn name(chunk: u64) -> ChunkName {
    ChunkName {
        pool: PoolId(1),
        chunk: ChunkId(chunk),
    }
}

pub(super) fn file(len: u32) -> Entry {
    Entry::File {
        len,
        crc: Crc(1),
        cuts: vec![],
        blocks: vec![Crc(1)],
    }
}

#[test]
fn entries_positions_and_counts_read_back_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let small = Entry::Small {
        len: 7,
        crc: Crc(2),
        segment: SegmentId(4),
        at: 8192,
    };
    {
        let index = Index::open(dir.path(), IDENTITY_1).unwrap();
        index
            .put(&[
                (name(0x102), file(5)),
                (name(2), file(6)),
                (name(3), file(1)),
            ])
            .unwrap();
        index
            .put_segment(&[], &[(name(9), small.clone())], SegmentId(4), 12_288)
            .unwrap();
        index.remove(name(3)).unwrap();
        index.remove(name(3)).unwrap();
        index.flush().unwrap();
    }
    let index = Index::open(dir.path(), IDENTITY_1).unwrap();
    assert_eq!(index.get(name(9)).unwrap(), Some(small));
    assert_eq!(index.files_in(2).unwrap(), [name(2), name(0x102)]);
    assert_eq!(index.files_in(3).unwrap(), []);
    let state = SegmentState {
        read_until: 12_288,
        live: 48,
    };
    assert_eq!(index.segments(), BTreeMap::from([(SegmentId(4), state)]));
    assert_eq!(
        index.counts(),
        Counts {
            files: 2,
            small: 1,
            len: 18
        }
    );
    assert_eq!(index.entries().count(), 3);
    assert!(!index.contains(name(3)).unwrap());
}

#[test]
fn golden_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let index = Index::open(dir.path(), IDENTITY_1).unwrap();
    let small = Entry::Small {
        len: 7,
        crc: Crc(2),
        segment: SegmentId(4),
        at: 8192,
    };
    index.put(&[(name(0x102), file(300))]).unwrap();
    index
        .put_segment(&[], &[(name(9), small.clone())], SegmentId(4), 12_288)
        .unwrap();
    let stored = index.db.iterator(IteratorMode::Start);
    let stored: Vec<_> = stored
        .map(|item| item.map(|(key, value)| (key.to_vec(), value.to_vec())))
        .collect::<Result<_, _>>()
        .unwrap();
    #[rustfmt::skip]
    assert_eq!(stored, [
        // folder, pool, chunk
        (vec![b'f', 2, 0, 1, 0, 0, 0, 0, 0, 0, 1, 2], file(300).encode()),
        // pool, bits of the hash in reverse, chunk; len, CRC, small
        (vec![b'g', 0, 1, 12, 192, 48, 125, 83, 48, 235, 72, 0, 0, 0, 0, 0, 0, 1, 2], vec![251, 44, 1, 1, 0]),
        (vec![b'g', 0, 1, 49, 151, 28, 61, 236, 197, 53, 224, 0, 0, 0, 0, 0, 0, 0, 9], vec![7, 2, 1]),
        // version, cluster, disk
        (vec![b'i'], [vec![2], vec![1; 17]].concat()),
        // files, small, bytes
        (vec![b'n'], vec![1, 1, 251, 0x33, 1]),
        // segment; read until, live
        (vec![b'p', 0, 0, 0, 4], vec![0, 0, 0, 0, 0, 0, 0x30, 0, 0, 0, 0, 0, 0, 0, 0, 48]),
        (vec![b's', 9, 0, 1, 0, 0, 0, 0, 0, 0, 0, 9], small.encode()),
    ]);
}

#[test]
fn live_bytes_are_counted_and_only_a_dead_segment_can_be_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let small = |segment| Entry::Small {
        len: 100,
        crc: Crc(2),
        segment: SegmentId(segment),
        at: 8192,
    };
    let index = Index::open(dir.path(), IDENTITY_1).unwrap();
    let entries = [(name(1), small(4)), (name(2), small(4))];
    index
        .put_segment(&[], &entries, SegmentId(4), 12_288)
        .unwrap();
    index.remove(name(1)).unwrap();
    assert_eq!(index.live_in(SegmentId(4)), 144);
    assert!(index.forget_segment(SegmentId(4)).is_err());
    // Move a record from one segment to the other.
    let entries = [(name(2), small(5))];
    index
        .put_segment(&[name(2)], &entries, SegmentId(5), 12_288)
        .unwrap();
    let counts = Counts {
        files: 0,
        small: 1,
        len: 100,
    };
    assert_eq!(index.counts(), counts);
    index.forget_segment(SegmentId(4)).unwrap();
    let expected = BTreeMap::from([(
        SegmentId(5),
        SegmentState {
            read_until: 12_288,
            live: 144,
        },
    )]);
    assert_eq!(index.segments(), expected);
    drop(index);
    let index = Index::open(dir.path(), IDENTITY_1).unwrap();
    assert_eq!(index.segments(), expected, "also after a restart");
}

#[test]
fn a_chunk_that_is_replaced_is_never_missing() {
    let dir = tempfile::tempdir().unwrap();
    let index = Index::open(dir.path(), IDENTITY_1).unwrap();
    let small = |at| Entry::Small {
        len: 100,
        crc: Crc(2),
        segment: SegmentId(4),
        at,
    };
    index.put(&[(name(1), small(0))]).unwrap();
    std::thread::scope(|scope| {
        let replacing = scope.spawn(|| {
            for at in 0..20_000 {
                let entries = [(name(1), small(at))];
                index
                    .put_segment(&[name(1)], &entries, SegmentId(4), 12_288)
                    .unwrap();
            }
            index.replace(name(1), file(200)).unwrap();
        });
        while !replacing.is_finished() {
            assert!(index.contains(name(1)).unwrap());
            assert!(index.get(name(1)).unwrap().is_some());
            let listed = index.group(PoolId(1), 0..=u64::MAX, (0, ChunkId(0)));
            assert_eq!(listed.count(), 1);
        }
    });
    assert_eq!(index.get(name(1)).unwrap(), Some(file(200)));
    assert_eq!(index.live_in(SegmentId(4)), 0);
}

#[test]
fn a_removal_is_durable_only_after_a_later_flush_completes() {
    let dir = tempfile::tempdir().unwrap();
    let index = Index::open(dir.path(), IDENTITY_1).unwrap();
    index
        .put(&[(name(1), file(5)), (name(2), file(6))])
        .unwrap();
    index.flush().unwrap();
    index.remove(name(1)).unwrap();
    index.remove(name(2)).unwrap();
    let look = |index: &Index| {
        assert!(index.may_come_back(name(1)) && index.may_come_back(name(2)));
        // Remove it again during the flush.
        index.put(&[(name(2), file(7))]).unwrap();
        index.remove(name(2)).unwrap();
    };
    *index.flushing.lock().unwrap() = Some(Box::new(look));
    index.flush().unwrap();
    assert!(!index.may_come_back(name(1)) && index.may_come_back(name(2)));
    index.flush().unwrap();
    assert!(!index.may_come_back(name(2)));
}

#[test]
fn resource_exhaustion_is_not_index_damage() {
    let code = |text| passing(text).map(|error| error.code);
    for (text, expected) in [
        (
            "IO error: No space left on device: While appending to file: /d/index/000007.sst: No space left on device",
            Some(Code::DiskFull),
        ),
        (
            "IO error: While open a file for random read: /d/index/000004.sst: Too many open files",
            Some(Code::Overloaded),
        ),
        (
            "Corruption: block checksum mismatch: stored = 1, computed = 2",
            None,
        ),
        (
            "IO error: While pread offset 0 len 10: /d/index/000004.sst: Input/output error",
            None,
        ),
    ] {
        assert_eq!(code(text), expected, "{text}");
    }
}

#[test]
fn the_index_of_another_disk_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(Index::open(dir.path(), IDENTITY_1).unwrap());
    assert!(
        Index::open(
            dir.path(),
            DiskIdentity {
                disk: DiskId(2),
                ..IDENTITY_1
            }
        )
        .is_err()
    );
}

#[test]
fn a_group_is_listed_in_order_from_any_position() {
    let dir = tempfile::tempdir().unwrap();
    let index = Index::open(dir.path(), IDENTITY_1).unwrap();
    let all: Vec<(ChunkName, Entry)> = (0..500).map(|i| (name(i), file(i as u32))).collect();
    index.put(&all).unwrap();
    let other_pool = ChunkName {
        pool: PoolId(2),
        ..name(1)
    };
    index.put(&[(other_pool, file(1))]).unwrap();
    index.remove(name(77)).unwrap();
    for pg_count in [1, 8] {
        let mut found = 0;
        let groups = index.groups(PoolId(1), pg_count).unwrap();
        assert_eq!(groups.len(), pg_count as usize);
        for pg in groups {
            let orders = || orders_of(pg, pg_count);
            let listed: Vec<_> = index
                .group(PoolId(1), orders(), (0, ChunkId(0)))
                .map(Result::unwrap)
                .collect();
            for (at, (name, brief)) in listed.iter().enumerate() {
                assert_eq!(pg_of(name.chunk, pg_count), pg);
                assert_eq!((brief.len, brief.small), (name.chunk.0 as u32, false));
                let rest = index.group(PoolId(1), orders(), (name.order(), name.chunk));
                assert_eq!(rest.count(), listed.len() - at);
            }
            found += listed.len();
        }
        assert_eq!(found, 499, "{pg_count}");
    }
    assert_eq!(
        index.groups(PoolId(2), 1 << 16).unwrap(),
        [pg_of(ChunkId(1), 1 << 16)]
    );
}

#[test]
fn keys_round_trip() {
    let name = ChunkName {
        pool: PoolId(0xfffe),
        chunk: ChunkId(0x1234_5678_9abc_def0),
    };
    assert_eq!(
        key(FILE, name),
        [
            b'f', 0xf0, 0xff, 0xfe, 0x12, 0x34, 0x56, 0x78, 0x9a, 0xbc, 0xde, 0xf0
        ]
    );
    assert_eq!(parse_key(&key(FILE, name)), Some(name));
}
