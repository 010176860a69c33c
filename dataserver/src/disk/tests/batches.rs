//! Tests of small chunks that are written and read in batches.

use super::*;
use quarry_common::wire::data::batch::{BATCH_CHUNKS_MAX, StoredChunk};

pub(super) fn name(chunk: u64) -> ChunkName {
    ChunkName {
        pool: POOL,
        chunk: ChunkId(chunk),
    }
}

/// Writes the chunks as one batch, each with `len` bytes of its own.
pub(super) async fn write_batch(
    disk: &Disk,
    chunks: impl IntoIterator<Item = u64>,
    len: usize,
) -> Vec<Option<Code>> {
    let new = |chunk| {
        let data = bytes(chunk, len);
        let (name, crc) = (name(chunk), Crc::of(&data));
        SmallChunk { name, data, crc }
    };
    let results = disk.write_small_batch(chunks.into_iter().map(new).collect());
    let code = |result: Result<()>| result.err().map(|error| error.code);
    results.await.into_iter().map(code).collect()
}

pub(super) fn stored(chunk: u64, len: usize) -> Option<StoredChunk> {
    let data = bytes(chunk, len);
    let crc = Crc::of(&data);
    Some(StoredChunk { crc, data })
}

#[tokio::test]
async fn a_batch_takes_one_write_and_survives_a_crash() {
    let dir = formatted();
    let disk = open(&dir);
    let all = 0..BATCH_CHUNKS_MAX as u64;
    assert_eq!(
        write_batch(&disk, all.clone(), 16).await,
        [None; BATCH_CHUNKS_MAX]
    );
    // Each write is padded to a sector and followed by one sync.
    let state = disk.0.shared.index.segments()[&segment_format::SegmentId(0)];
    assert_eq!(
        state.read_until,
        segment_format::BATCHES_AT + layout::SECTOR_LEN as u64
    );
    let copy = crashed(&dir);
    let wanted: Vec<_> = all.clone().rev().map(|chunk| (name(chunk), 16)).collect();
    let expected: Vec<_> = all.rev().map(|chunk| stored(chunk, 16)).collect();
    assert_eq!(open(&copy).read_small_batch(&wanted), expected);
}

#[tokio::test]
async fn a_refused_chunk_does_not_fail_the_others_of_its_batch() {
    let dir = formatted();
    let disk = open(&dir);
    write_small(&disk, 2, &bytes(9, 50)).await.unwrap();
    let used = Some(Code::ChunkUsed);
    let results = write_batch(&disk, [1, 2, 3, 3, 4], 100).await;
    assert_eq!(results, [None, used, None, used, None]);
    same(read(&disk, 2).unwrap(), bytes(9, 50));
    for chunk in [1, 3, 4] {
        same(read(&disk, chunk).unwrap(), bytes(chunk, 100));
    }
}

#[tokio::test]
async fn no_chunk_of_a_batch_is_acknowledged_without_its_sync() {
    let dir = formatted();
    let disk = open(&dir);
    write_small(&disk, 9, &bytes(9, 50)).await.unwrap();
    disk.0
        .shared
        .health
        .syncs_fail
        .store(true, Ordering::Relaxed);
    assert_eq!(
        write_batch(&disk, 0..3, 100).await,
        [Some(Code::DiskFailed); 3]
    );
    assert_eq!(disk.counts().small, 1);
}

#[tokio::test]
async fn a_batch_read_returns_only_intact_records_of_the_requested_length() {
    let dir = formatted();
    let disk = open(&dir);
    write_batch(&disk, 1..=3, 100).await;
    write(&disk, 4, &bytes(4, 100)).await.unwrap();
    disk.stop().unwrap();
    drop(disk);
    // The first record's head names another chunk now.
    flip(
        &segment_path(&dir, 0),
        segment_format::BATCHES_AT as usize + 20,
    );
    let disk = open(&dir);
    write_batch(&disk, [5], 100).await;
    disk.quarantine(POOL, ChunkId(2), "a test").unwrap();
    let wanted = [
        (5, 100),
        (1, 100),
        (2, 100),
        (3, 99),
        (3, 100),
        (4, 100),
        (6, 100),
    ];
    let found = disk.read_small_batch(&wanted.map(|(chunk, len)| (name(chunk), len)));
    assert_eq!(
        found,
        [stored(5, 100), None, None, None, stored(3, 100), None, None]
    );
}
