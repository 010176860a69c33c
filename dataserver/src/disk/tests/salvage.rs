//! Tests of the hold after a restore, and of the recovery of deleted chunks.

use super::*;

/// Undeletes every chunk that the search finds, as if the metadata referenced `expected`. Returns how many came back.
async fn salvage(disk: &Disk, expected: impl Fn(ChunkId) -> Bytes) -> usize {
    let (mut search, mut count) = (Salvage::begin(disk).unwrap(), 0);
    while search.files_left() > 0 {
        for deleted in search.step(2).unwrap() {
            let data = expected(deleted.name.chunk);
            let undeleted = disk.undelete(deleted, data.len() as u32, Crc::of(&data));
            count += usize::from(undeleted.await.unwrap());
        }
    }
    search.finish();
    count
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_chunks_come_back_only_with_the_committed_bytes() {
    let dir = formatted();
    let disk = open(&dir);
    let data = |chunk: ChunkId| bytes(chunk.0, if chunk.0 == 1 { 200_000 } else { 5_000 });
    let (large, small) = (ChunkId(1), ChunkId(2));
    write(&disk, large.0, &data(large)).await.unwrap();
    let written = disk.write_small(POOL, small, data(small), Crc::of(&data(small)));
    written.await.unwrap();
    for chunk in [large, small] {
        assert!(disk.delete(POOL, chunk, || true).unwrap());
    }
    disk.hold().set_restore(true);
    assert_eq!(salvage(&disk, |chunk| data(ChunkId(chunk.0 + 7))).await, 0);
    assert_eq!(salvage(&disk, data).await, 2);
    assert_eq!(salvage(&disk, data).await, 0);
    disk.hold().set_restore(false);
    assert_eq!(disk.trash_len(), 0);
    let copy = crashed(&dir);
    for disk in [disk, open(&copy)] {
        for chunk in [large, small] {
            let read = disk.read(POOL, chunk, 0, data(chunk).len() as u32);
            assert_eq!(read.unwrap().data, data(chunk));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_held_disk_deletes_nothing() {
    let dir = formatted();
    let disk = open(&dir);
    for chunk in [1, 2] {
        write(&disk, chunk, &bytes(chunk, 100_000)).await.unwrap();
    }
    disk.delete(POOL, ChunkId(1), || true).unwrap();
    let trash = &disk.0.shared.trash;
    let in_trash = || fs::read_dir(dir.path().join("trash")).unwrap().count();
    let in_a_year = trash.now() + 365 * TRASH_AGE_MAX;

    disk.hold().set_outage(true);
    trash.remove_older(in_a_year).unwrap();
    disk.hold().set_outage(false);
    disk.hold().set_restore(true);
    trash.remove_older(in_a_year).unwrap();
    disk.0.shared.reclaim_space().unwrap();
    assert_eq!(trash.len(), 0, "writes may take none of it");
    assert_eq!(in_trash(), 1);
    let refused = disk.delete(POOL, ChunkId(2), || true).unwrap_err();
    assert_eq!(refused.code, Code::Busy);

    disk.hold().set_restore(false);
    assert!(disk.delete(POOL, ChunkId(2), || true).unwrap());
    trash.remove_older(in_a_year).unwrap();
    assert_eq!(in_trash(), 0);
}
