//! Tests of chunk deletion and what it leaves behind.

use super::*;

fn delete(disk: &Disk, chunk: u64) -> Result<bool> {
    disk.delete(POOL, ChunkId(chunk), || true)
}

fn is_listed(disk: &Disk, chunk: u64) -> bool {
    disk.chunks()
        .any(|item| item.unwrap().0.chunk == ChunkId(chunk))
}

/// Chunks 1 and 3 have files, and 2 and 4 are in a segment. The tests keep 3 and 4.
async fn filled() -> (TempDir, Disk) {
    let dir = formatted();
    let disk = open(&dir);
    for (large, small) in [(1, 2), (3, 4)] {
        write(&disk, large, &bytes(large, 200_000)).await.unwrap();
        write_small(&disk, small, &bytes(small, 700)).await.unwrap();
    }
    (dir, disk)
}

fn check_gone(disk: &Disk) {
    for chunk in [1, 2] {
        assert_eq!(disk.stat(POOL, ChunkId(chunk)).unwrap(), None);
        assert_eq!(
            code(disk.read(POOL, ChunkId(chunk), 0, 1)),
            Code::ChunkMissing
        );
        assert!(!is_listed(disk, chunk));
    }
    same(read(disk, 3).unwrap(), bytes(3, 200_000));
    same(read(disk, 4).unwrap(), bytes(4, 700));
    let counts = Counts {
        files: 1,
        small: 1,
        len: 200_700,
    };
    assert_eq!(disk.counts(), counts);
}

#[tokio::test]
async fn a_deleted_chunk_is_gone_and_stays_gone_after_a_stop() {
    let (dir, disk) = filled().await;
    assert!(delete(&disk, 1).unwrap() && delete(&disk, 2).unwrap());
    check_gone(&disk);
    assert!(!chunk_path(&dir, 1).exists());
    assert!(!delete(&disk, 1).unwrap(), "it is already deleted");
    disk.stop().unwrap();
    drop(disk);
    let disk = open(&dir);
    assert_eq!(disk.report(), Report::default());
    check_gone(&disk);
    // The file is kept for a while.
    let trash = fs::read_dir(dir.path().join("trash")).unwrap();
    assert_eq!(trash.count(), 1);
}

#[tokio::test]
async fn after_a_crash_a_deleted_chunk_is_absent_or_intact() {
    let (dir, disk) = filled().await;
    disk.stop().unwrap();
    drop(disk);
    let disk = open(&dir);
    delete(&disk, 1).unwrap();
    delete(&disk, 2).unwrap();
    // The crash loses the index changes, but keeps the move to the trash.
    let copy = crashed(&dir);
    let again = open(&copy);
    let dropped = Report {
        files_missing: 1,
        ..Report::default()
    };
    assert_eq!(again.report(), dropped);
    // The disk cannot distinguish deletion from loss, so the metaservers must decide.
    let missing = again.stat(POOL, ChunkId(1)).unwrap().unwrap();
    assert_eq!(missing.state, ChunkState::SetAside);
    same(read(&again, 2).unwrap(), bytes(2, 700));
    assert!(delete(&again, 1).unwrap() && delete(&again, 2).unwrap());
    check_gone(&again);
    // The reverse case: the index changes are durable, but a power cut undid the move to the trash.
    drop(again);
    disk.stop().unwrap();
    let copy = crashed(&dir);
    let kept = fs::read_dir(copy.path().join("trash")).unwrap().next();
    fs::rename(kept.unwrap().unwrap().path(), chunk_path(&copy, 1)).unwrap();
    let again = open(&copy);
    assert_eq!(again.report().files_found, 1);
    same(read(&again, 1).unwrap(), bytes(1, 200_000));
    assert!(delete(&again, 1).unwrap());
    check_gone(&again);
}

#[tokio::test]
async fn deleting_a_bad_copy_removes_its_marker() {
    for chunk in [1, 2] {
        let (dir, disk) = filled().await;
        disk.quarantine(POOL, ChunkId(chunk), "test").unwrap();
        assert!(delete(&disk, chunk).unwrap());
        assert_eq!(disk.stat(POOL, ChunkId(chunk)).unwrap(), None);
        assert!(!is_listed(&disk, chunk));
        // Crash without a clean stop. The bad copy must not outlive its marker.
        let copy = crashed(&dir);
        let again = open(&copy);
        assert_eq!(again.stat(POOL, ChunkId(chunk)).unwrap(), None);
        drop((again, disk));
    }
    // A bad copy that start-up found has a file and no entry.
    let (dir, disk) = filled().await;
    disk.stop().unwrap();
    drop(disk);
    remove_index(&dir);
    let path = chunk_path(&dir, 1);
    fs::copy(chunk_path(&dir, 3), &path).unwrap();
    let disk = open(&dir);
    assert_eq!(disk.report().set_aside, 1);
    assert!(delete(&disk, 1).unwrap());
    assert!(!path.exists() && !is_listed(&disk, 1));
    drop(disk);
    let disk = open(&dir);
    assert!(!is_listed(&disk, 1));
}

#[tokio::test]
async fn deletion_is_refused_for_an_open_chunk_or_when_not_allowed() {
    let (_dir, disk) = filled().await;
    let writer = disk.create_chunk(POOL, ChunkId(9), 100_000).unwrap();
    assert_eq!(code(delete(&disk, 9)), Code::Busy);
    drop(writer);
    settled(&disk).await;
    for chunk in [1, 2] {
        assert!(!disk.delete(POOL, ChunkId(chunk), || false).unwrap());
    }
    same(read(&disk, 1).unwrap(), bytes(1, 200_000));
    same(read(&disk, 2).unwrap(), bytes(2, 700));
    // While `allowed` runs, the chunk has no durable bytes and no other task can claim it.
    let asked = disk.delete(POOL, ChunkId(1), || {
        assert_eq!(code(disk.read(POOL, ChunkId(1), 0, 1)), Code::ChunkMissing);
        assert_eq!(code(delete(&disk, 1)), Code::Busy);
        false
    });
    assert!(!asked.unwrap());
    same(read(&disk, 1).unwrap(), bytes(1, 200_000));
}
