//! Tests of replicas across crashes, stale indexes, deletion and compaction.

use super::*;
use crate::disk::format::segment_format::SegmentId;

#[tokio::test]
async fn a_crash_during_replacement_leaves_the_old_or_the_new_replica() {
    let dir = formatted();
    let disk = open(&dir);
    let data = bytes(1, 300_000);
    let writer = disk.create_chunk(POOL, ChunkId(1), 300_000).unwrap();
    append(&writer, 0, data.slice(..100_000)).await.unwrap();
    writer
        .flush(100_000, Crc::of(&data[..100_000]))
        .await
        .unwrap();
    drop(writer);
    settled(&disk).await;
    disk.stop().unwrap();
    let before = crashed(&dir);
    drop(disk);
    let disk = open(&dir);
    // The shorter replica is served until the longer one is complete.
    let mut writer = disk.create_copy(POOL, ChunkId(1), 300_000).unwrap();
    let crcs = frame_crcs(0, &data);
    writer.append(vec![data.clone()], &crcs).await.unwrap();
    same(read(&disk, 1).unwrap(), &data[..100_000]);
    let unfinished = crashed(&dir);
    writer.seal(300_000, Crc::of(&data)).await.unwrap();
    same(read(&disk, 1).unwrap(), &data);
    assert_eq!(copies_left(&dir), 0);
    // Crash after the seal: the removal of the old entry is durable, but the new entry may not be.
    let finished = crashed(&dir);
    let again = open(&finished);
    same(read(&again, 1).unwrap(), &data);
    assert_eq!(again.counts().files, 1);
    // Crash before the seal: the old replica remains, and the copy is removed.
    assert_eq!(copies_left(&unfinished), 1);
    let again = open(&unfinished);
    same(read(&again, 1).unwrap(), &data[..100_000]);
    assert_eq!((copies_left(&unfinished), again.trash_len()), (0, 0));
    assert_eq!(again.counts().files, 1);
    // Crash without an entry, just before and just after the rename.
    for file in [&before, &dir] {
        let between = crashed(&before);
        fs::copy(chunk_path(file, 1), chunk_path(&between, 1)).unwrap();
        remove_index(&between);
        let again = open(&between);
        let len = if file.path() == dir.path() { 300_000 } else { 100_000 };
        same(read(&again, 1).unwrap(), &data[..len]);
    }
    // The new file with the old entry. No crash leaves this, because the entry is durably removed before the
    // rename.
    let wrong = crashed(&before);
    fs::copy(chunk_path(&dir, 1), chunk_path(&wrong, 1)).unwrap();
    let again = open(&wrong);
    let found = read(&again, 1);
    assert!(found.is_err() || found.unwrap() == data[..100_000]);
}

/// Restarts the disk to flush its index. Flushes are rare, so a later crash rolls the index back to this point.
async fn flushed(dir: &TempDir, disk: Disk) -> Disk {
    disk.stop().unwrap();
    drop(disk);
    open(dir)
}

async fn compact(disk: &Disk) -> Option<SegmentId> {
    let disk = disk.clone();
    let compacted = tokio::task::spawn_blocking(move || disk.compact());
    compacted.await.unwrap().unwrap()
}

#[tokio::test]
async fn the_latest_record_wins_after_a_crash_with_a_stale_or_missing_index() {
    let dir = formatted();
    let disk = open(&dir);
    let data = bytes(1, 60_000);
    write_small(&disk, 1, &data.slice(..40_000)).await.unwrap();
    let disk = flushed(&dir, disk).await;
    copy(&disk, 1, &data).await.unwrap();
    same(read(&disk, 1).unwrap(), &data);
    for indexed in [true, false] {
        let after = crashed(&dir);
        if !indexed {
            remove_index(&after);
        }
        let again = open(&after);
        same(read(&again, 1).unwrap(), &data);
        assert_eq!((again.counts().small, again.counts().len), (1, 60_000));
        // Recovery read both records and counts only one as live, so compaction removes the old segment.
        while compact(&again).await.is_some() {}
        assert!(!segment_path(&after, 0).exists());
        same(read(&again, 1).unwrap(), &data);
    }
    // The same holds for two records in one segment.
    let data = bytes(2, 50_000);
    write_small(&disk, 2, &data.slice(..20_000)).await.unwrap();
    copy(&disk, 2, &data).await.unwrap();
    same(read(&open(&crashed(&dir)), 2).unwrap(), &data);
}

#[tokio::test]
async fn only_a_newer_copy_clears_a_quarantine_marker() {
    let dir = formatted();
    let disk = open(&dir);
    let data = bytes(1, 60_000);
    write_small(&disk, 1, &data.slice(..40_000)).await.unwrap();
    let segment = fs::read(segment_path(&dir, 0)).unwrap();
    let disk = flushed(&dir, disk).await;
    copy(&disk, 1, &data).await.unwrap();
    disk.quarantine(POOL, ChunkId(1), "test").unwrap();
    assert_eq!(compact(&disk).await, Some(SegmentId(0)));
    drop(flushed(&dir, disk).await);
    // The move of the old segment to the trash was undone by a crash.
    fs::write(segment_path(&dir, 0), segment).unwrap();
    let disk = open(&dir);
    assert_eq!(code(read(&disk, 1)), Code::ChecksumMismatch);
    assert_eq!(disk.stat(POOL, ChunkId(1)).unwrap().unwrap().len, 60_000);
    // Crash before the quarantine marker is removed.
    let before = crashed(&dir);
    copy(&disk, 1, &data).await.unwrap();
    let after = crashed(&dir);
    fs::remove_dir_all(after.path().join("index")).unwrap();
    copy_folder(&before.path().join("index"), &after.path().join("index"));
    copy_folder(&before.path().join("aside"), &after.path().join("aside"));
    let again = open(&after);
    same(read(&again, 1).unwrap(), &data);
    assert_eq!(again.bad_copies(), []);
}

/// A disk gets a new copy of a deleted chunk when it leaves a placement group and later rejoins it.
#[tokio::test]
async fn a_new_copy_of_a_deleted_chunk_survives_crashes() {
    let dir = formatted();
    let disk = open(&dir);
    let data = bytes(1, 50_000);
    let chunks = [1, 2, 3, 4];
    for chunk in [1, 2] {
        // Sealed at a flush, so it is shorter than the other replicas.
        let writer = disk.create_chunk(POOL, ChunkId(chunk), 100_000).unwrap();
        append(&writer, 0, data.slice(..30_000)).await.unwrap();
        writer
            .flush(30_000, Crc::of(&data[..30_000]))
            .await
            .unwrap();
        drop(writer);
    }
    settled(&disk).await;
    write_small(&disk, 3, &data.slice(..300)).await.unwrap();
    // This replica has a tail that the others lack.
    write(&disk, 4, &bytes(1, 100_000)).await.unwrap();
    let disk = flushed(&dir, disk).await;
    let file = fs::read(chunk_path(&dir, 2)).unwrap();
    for chunk in chunks {
        assert!(disk.delete(POOL, ChunkId(chunk), || true).unwrap());
        copy(&disk, chunk, &data).await.unwrap();
    }
    for indexed in [true, false] {
        let after = crashed(&dir);
        // The crash undid one file's move to the trash.
        fs::write(chunk_path(&after, 2), &file).unwrap();
        if !indexed {
            remove_index(&after);
        }
        let again = open(&after);
        for chunk in chunks {
            same(read(&again, chunk).unwrap(), &data);
        }
        assert_eq!((again.counts().files, again.counts().small), (0, 4));
        // The recovered state is durable.
        again.stop().unwrap();
        drop(again);
        let again = open(&after);
        for chunk in chunks {
            same(read(&again, chunk).unwrap(), &data);
        }
    }
}

#[tokio::test]
async fn a_crash_does_not_restore_a_deleted_entry_over_a_shorter_copy() {
    let dir = formatted();
    let disk = open(&dir);
    let data = bytes(1, 300_000);
    write(&disk, 1, &data).await.unwrap();
    let disk = flushed(&dir, disk).await;
    assert!(disk.delete(POOL, ChunkId(1), || true).unwrap());
    copy(&disk, 1, &data.slice(..200_000)).await.unwrap();
    let after = crashed(&dir);
    let again = open(&after);
    same(read(&again, 1).unwrap(), &data[..200_000]);
    assert!(again.verify(POOL, ChunkId(1)).unwrap());
}

#[tokio::test]
async fn a_record_is_kept_until_a_file_has_replaced_it() {
    let dir = formatted();
    let disk = open(&dir);
    let data = bytes(1, 300_000);
    write_small(&disk, 1, &data.slice(..40_000)).await.unwrap();
    let disk = flushed(&dir, disk).await;
    // The rename fails, which simulates a power cut just before it.
    fs::create_dir(chunk_path(&dir, 1)).unwrap();
    copy(&disk, 1, &data).await.unwrap_err();
    let after = crashed(&dir);
    fs::remove_dir(chunk_path(&after, 1)).unwrap();
    let again = open(&after);
    same(read(&again, 1).unwrap(), &data[..40_000]);
    // After a successful rename the file wins over the record, even with an old index.
    copy(&again, 1, &data).await.unwrap();
    for indexed in [true, false] {
        let after = crashed(&after);
        if !indexed {
            remove_index(&after);
        }
        let again = open(&after);
        same(read(&again, 1).unwrap(), &data);
        assert_eq!((again.counts().files, again.counts().small), (1, 0));
    }
}

#[tokio::test]
async fn copies_deletions_and_compaction_of_the_same_chunks_lose_nothing() {
    let dir = formatted();
    let disk = open(&dir);
    let len = 20_000;
    let count = 300;
    for chunk in 0..count {
        write_small(&disk, chunk, &bytes(chunk, len)).await.unwrap();
    }
    let disk = flushed(&dir, disk).await;
    // Delete two of every three chunks, while good copies replace the bad ones.
    let goes = |chunk: u64| !chunk.is_multiple_of(3);
    let is_bad = |chunk: u64| chunk.is_multiple_of(12);
    for chunk in (0..count).filter(|chunk| is_bad(*chunk)) {
        disk.quarantine(POOL, ChunkId(chunk), "test").unwrap();
    }
    let deleting = {
        let disk = disk.clone();
        tokio::task::spawn_blocking(move || {
            for chunk in (0..count).filter(|chunk| goes(*chunk)) {
                while let Err(error) = disk.delete(POOL, ChunkId(chunk), || true) {
                    assert_eq!(error.code, Code::Busy);
                    std::thread::yield_now();
                }
            }
        })
    };
    let compacting = {
        let disk = disk.clone();
        tokio::task::spawn_blocking(move || {
            while !disk.bad_copies().is_empty() || disk.0.shared.segment_path(SegmentId(0)).exists()
            {
                disk.compact().unwrap();
                std::thread::yield_now();
            }
        })
    };
    for chunk in (0..count).filter(|chunk| is_bad(*chunk)) {
        while let Err(error) = copy(&disk, chunk, &bytes(chunk, len)).await {
            assert_eq!(error.code, Code::Busy);
        }
    }
    deleting.await.unwrap();
    tokio::time::timeout(std::time::Duration::from_secs(30), compacting)
        .await
        .unwrap()
        .unwrap();
    let check = |disk: &Disk| {
        for chunk in 0..count {
            if goes(chunk) {
                continue;
            }
            same(read(disk, chunk).unwrap(), bytes(chunk, len));
        }
        assert_eq!(disk.bad_copies(), []);
    };
    check(&disk);
    assert_eq!(disk.counts().small, count / 3);
    for indexed in [true, false] {
        let after = crashed(&dir);
        if !indexed {
            remove_index(&after);
        }
        check(&open(&after));
    }
}
