//! A scrub notices any damage to a chunk file or a live record, and nothing else.

use super::*;
use crate::disk::format::layout::SECTOR_LEN;
use crate::disk::format::segment_format::{BATCHES_AT, RecordHead};
use quarry_common::wire::data::inspect::Verdict;
use quarry_common::wire::meta::CommittedChunk;
use std::os::unix::fs::FileExt;

/// Scrubs a whole disk, on a thread that may block. Returns how many chunks it verified, and the bad ones.
fn scrub(disk: &Disk) -> (u64, Vec<u64>) {
    let work = || {
        let (mut reader, mut findings) = (DeviceReader::unpaced(), Findings::default());
        let batch = disk.scrub_batch(&[POOL], 0..=u64::MAX).unwrap();
        assert_eq!(batch.last, u64::MAX);
        for name in batch.files() {
            disk.scrub_chunk(name, &mut reader, &mut findings).unwrap();
        }
        for segment in batch.segments {
            disk.scrub_segment(segment, &mut reader, &mut findings)
                .unwrap();
        }
        findings.bad.sort();
        (
            findings.chunks,
            findings.bad.iter().map(|name| name.chunk.0).collect(),
        )
    };
    std::thread::scope(|scope| scope.spawn(work).join().unwrap())
}

fn verdict(disk: &Disk, chunk: u64, data: &[u8], deep: bool) -> Verdict {
    let committed = CommittedChunk {
        chunk: ChunkId(chunk),
        len: data.len() as u32,
        crc: Crc::of(data),
    };
    let mut reader = deep.then(DeviceReader::unpaced);
    disk.check(POOL, committed, reader.as_mut()).unwrap()
}

fn writable(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

fn toggle(file: &File, at: u64) {
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 4], at).unwrap();
}

/// Writes a chunk with flushes at these lengths.
async fn write_flushed(disk: &Disk, chunk: u64, data: &Bytes, flushes: &[usize]) {
    let (writer, mut at) = (disk.create_chunk(POOL, ChunkId(chunk), 8 << 20).unwrap(), 0);
    for &end in flushes {
        append(&writer, at, data.slice(at..end)).await.unwrap();
        writer
            .flush(end as u32, Crc::of(&data[..end]))
            .await
            .unwrap();
        at = end;
    }
    if at < data.len() {
        append(&writer, at, data.slice(at..)).await.unwrap();
    }
    writer.seal(data.len() as u32, Crc::of(data)).await.unwrap();
    settled(disk).await;
}

#[tokio::test]
async fn intact_chunks_of_every_shape_pass_with_and_without_direct_io() {
    let dir = formatted();
    let disk = open(&dir);
    let large = bytes(1, 5_000_001);
    write_flushed(&disk, 1, &large, &[10, 4096, 70_000, 4_194_000]).await;
    write_flushed(&disk, 2, &bytes(2, 70_000), &[70_000]).await;
    write(&disk, 3, &bytes(3, 2 * BLOCK_LEN)).await.unwrap();
    for chunk in 4..80 {
        write_small(&disk, chunk, &bytes(chunk, 65_536 - chunk as usize))
            .await
            .unwrap();
    }
    disk.delete(POOL, ChunkId(9), || true).unwrap();
    // A chunk that crash recovery seals at its last flush.
    let (writer, data) = (
        disk.create_chunk(POOL, ChunkId(99), 1 << 20).unwrap(),
        bytes(99, 777),
    );
    append(&writer, 0, data.clone()).await.unwrap();
    writer.flush(777, Crc::of(&data)).await.unwrap();
    assert_eq!(verdict(&disk, 99, &data, true), Verdict::Good, "it is open");
    assert_eq!(scrub(&disk), (78, vec![]));
    let copy = crashed(&dir);
    let options = DiskOptions {
        direct_io: false,
        ..OPTIONS
    };
    let reopened = Disk::open(copy.path(), CLUSTER, options).unwrap();
    let counts = reopened.counts();
    assert_eq!(scrub(&reopened), (counts.files + counts.small, vec![]));
    assert!(!segment_path(&dir, 1).exists() && !segment_path(&copy, 1).exists());
    assert_eq!(
        verdict(&disk, 1, &large[..70_000], true),
        Verdict::Good,
        "it is longer"
    );
}

#[tokio::test]
async fn a_flipped_bit_anywhere_in_a_chunk_file_is_found_and_a_check_changes_nothing() {
    let (dir, data) = (formatted(), bytes(1, 70_000));
    let disk = open(&dir);
    write_flushed(&disk, 1, &data, &[100]).await;
    let file = writable(&chunk_path(&dir, 1));
    let sectors = (0..file.metadata().unwrap().len()).step_by(SECTOR_LEN);
    for at in sectors.flat_map(|sector| [sector + 20, sector + SECTOR_LEN as u64 - 1]) {
        toggle(&file, at);
        assert_eq!(verdict(&disk, 1, &data, true), Verdict::Corrupt, "at {at}");
        assert_eq!(verdict(&disk, 1, &data, false), Verdict::Good);
        toggle(&file, at);
    }
    assert_eq!(scrub(&disk), (1, vec![]));
    toggle(&file, 20);
    assert_eq!(scrub(&disk), (1, vec![1]));
    assert_eq!(verdict(&disk, 1, &data, false), Verdict::Corrupt);
}

#[tokio::test]
async fn truncated_deleted_and_swapped_files_are_found() {
    let (dir, data) = (formatted(), bytes(1, 70_000));
    let disk = open(&dir);
    for chunk in 1..=6 {
        write(&disk, chunk, &data).await.unwrap();
    }
    settled(&disk).await;
    let path = |chunk| chunk_path(&dir, chunk);
    writable(&path(1)).set_len(65_536 + 1_000).unwrap();
    let file = writable(&path(2));
    file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    fs::remove_file(path(3)).unwrap();
    // The same data: only the header and the footer tell them apart.
    fs::copy(path(5), path(4)).unwrap();
    let shallow = [1, 2, 3, 7].map(|chunk| verdict(&disk, chunk, &data, false));
    let short = Verdict::Short { len: 1_000 };
    assert_eq!(
        shallow,
        [short, Verdict::Corrupt, Verdict::Missing, Verdict::Missing]
    );
    assert_eq!(
        verdict(&disk, 6, &bytes(2, 70_000), false),
        Verdict::Corrupt
    );
    assert_eq!(scrub(&disk), (6, vec![1, 2, 3, 4]));
}

#[tokio::test]
async fn a_damaged_segment_is_salvaged_and_removed() {
    const SECOND: u64 = BATCHES_AT + SECTOR_LEN as u64;
    type Damage = fn(&Path);
    let cases: [(Damage, &[u64]); 7] = [
        (|path| toggle(&writable(path), 20), &[]),
        (
            |path| writable(path).write_all_at(&[0; 8192], 0).unwrap(),
            &[],
        ),
        (|path| toggle(&writable(path), SECOND + 16), &[2]),
        (
            |path| toggle(&writable(path), SECOND + RecordHead::LEN as u64),
            &[2],
        ),
        (
            |path| writable(path).write_all_at(&[0; 4096], SECOND).unwrap(),
            &[2],
        ),
        (|path| writable(path).set_len(SECOND + 50).unwrap(), &[2, 3]),
        (|path| fs::remove_file(path).unwrap(), &[1, 2, 3]),
    ];
    for (case, (damage, bad)) in cases.into_iter().enumerate() {
        let dir = formatted();
        let disk = open(&dir);
        for chunk in 1..=3 {
            write_small(&disk, chunk, &bytes(chunk, 1_000))
                .await
                .unwrap();
        }
        damage(&segment_path(&dir, 0));
        assert_eq!(scrub(&disk), (3, bad.to_vec()), "case {case}");
        for &chunk in bad {
            let data = bytes(chunk, 1_000);
            let mut copy = disk.create_copy(POOL, ChunkId(chunk), 1_000).unwrap();
            copy.append(vec![data.clone()], &[Crc::of(&data)])
                .await
                .unwrap();
            copy.seal(1_000, Crc::of(&data)).await.unwrap();
        }
        assert_eq!(disk.compact().unwrap(), Some(segment_format::SegmentId(0)));
        assert!(!segment_path(&dir, 0).exists());
        disk.stop().unwrap();
        drop(disk);
        remove_index(&dir);
        let disk = open(&dir);
        assert_eq!(scrub(&disk), (3, vec![]), "case {case}");
        (1..=3).for_each(|chunk| same(read(&disk, chunk).unwrap(), bytes(chunk, 1_000)));
    }
}

#[tokio::test]
async fn nothing_is_written_into_a_segment_that_was_deleted() {
    let dir = formatted();
    let disk = open(&dir);
    write_small(&disk, 1, &bytes(1, 100)).await.unwrap();
    fs::remove_file(segment_path(&dir, 0)).unwrap();
    write_small(&disk, 2, &bytes(2, 100)).await.unwrap();
    same(read(&disk, 2).unwrap(), bytes(2, 100));
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_are_bounded_and_cover_every_chunk_once() {
    let dir = formatted();
    let disk = open(&dir);
    let mut writes = tokio::task::JoinSet::new();
    for chunk in 0..5_000 {
        let disk = disk.clone();
        writes.spawn(async move { write_small(&disk, chunk, &bytes(chunk, 8)).await.unwrap() });
    }
    writes.join_all().await;
    let first = disk.scrub_batch(&[POOL], 0..=u64::MAX).unwrap();
    let second = disk
        .scrub_batch(&[POOL], first.last + 1..=u64::MAX)
        .unwrap();
    assert_eq!(
        (first.segments.len(), second.segments.len(), second.last),
        (1, 0, u64::MAX)
    );
    for chunk in 0..5_000 {
        let committed = CommittedChunk {
            chunk: ChunkId(chunk),
            len: 8,
            crc: Crc::of(&bytes(chunk, 8)),
        };
        assert_ne!(
            first.lists(POOL, &committed),
            second.lists(POOL, &committed)
        );
    }
}
