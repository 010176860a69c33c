//! Tests of chunk verification: prefix CRCs, detecting bad copies, and releasing them from
//! quarantine.

use super::*;

#[tokio::test]
async fn every_prefix_has_the_crc_of_its_bytes() {
    let dir = formatted();
    let disk = open(&dir);
    let data = bytes(1, 300_000);
    let writer = disk.create_chunk(POOL, ChunkId(1), 400_000).unwrap();
    append(&writer, 0, data.slice(..70_001)).await.unwrap();
    writer
        .flush(70_001, Crc::of(&data[..70_001]))
        .await
        .unwrap();
    let crc = |chunk, len| disk.prefix_crc(POOL, ChunkId(chunk), len).unwrap();
    assert_eq!(crc(1, 70_002), None, "not durable");
    for len in [1, 65_536, 70_000, 70_001] {
        assert_eq!(crc(1, len), Some(Crc::of(&data[..len as usize])), "{len}");
    }
    append(&writer, 70_001, data.slice(70_001..)).await.unwrap();
    writer.seal(300_000, Crc::of(&data)).await.unwrap();
    write_small(&disk, 2, &data.slice(..500)).await.unwrap();
    for len in [1, 65_535, 65_536, 65_537, 70_001, 131_072, 299_999, 300_000] {
        assert_eq!(crc(1, len), Some(Crc::of(&data[..len as usize])), "{len}");
    }
    for len in [1, 499, 500] {
        assert_eq!(crc(2, len), Some(Crc::of(&data[..len as usize])), "{len}");
    }
    assert_eq!(
        (crc(1, 300_001), crc(2, 501), crc(3, 1)),
        (None, None, None)
    );
    // No CRC is computed from a damaged block.
    flip(&chunk_path(&dir, 1), layout::DATA_AT as usize + 10);
    assert_eq!(
        code(disk.prefix_crc(POOL, ChunkId(1), 100)),
        Code::ChecksumMismatch
    );
    disk.quarantine(POOL, ChunkId(2), "test").unwrap();
    assert_eq!(crc(2, 500), None);
}

#[tokio::test]
async fn verification_quarantines_a_damaged_chunk() {
    let dir = formatted();
    let disk = open(&dir);
    write(&disk, 1, &bytes(1, 300_000)).await.unwrap();
    write_small(&disk, 2, &bytes(2, 700)).await.unwrap();
    write(&disk, 3, &bytes(3, 300_000)).await.unwrap();
    let verify = |chunk| disk.verify(POOL, ChunkId(chunk)).unwrap();
    assert!(verify(1) && verify(2) && verify(3) && !verify(4));
    flip(&chunk_path(&dir, 1), layout::DATA_AT as usize + 299_999);
    flip(&segment_path(&dir, 0), 8192 + 40 + 699);
    assert!(!verify(1) && !verify(2) && verify(3));
    let names: Vec<u64> = disk.bad_copies().iter().map(|name| name.chunk.0).collect();
    assert_eq!(names, [1, 2]);
    assert!(!verify(1), "it stays so");
}

/// A power cut during a seal may leave the same damage on every member.
#[tokio::test]
async fn a_chunk_with_a_damaged_tail_keeps_its_flushed_prefix() {
    let dir = formatted();
    let disk = open(&dir);
    let data = bytes(1, 400_000);
    let writer = disk.create_chunk(POOL, ChunkId(1), 400_000).unwrap();
    for (from, to) in [(0, 65_536), (65_536, 131_072)] {
        append(&writer, from, data.slice(from..to)).await.unwrap();
        let crc = Crc::of(&data[..to]);
        writer.flush(to as u32, crc).await.unwrap();
    }
    append(&writer, 131_072, data.slice(131_072..))
        .await
        .unwrap();
    writer.seal(400_000, Crc::of(&data)).await.unwrap();
    let verify = || disk.verify(POOL, ChunkId(1)).unwrap();
    assert!(verify());
    for (at, len) in [(300_000, 131_072), (70_000, 65_536)] {
        flip(&chunk_path(&dir, 1), layout::DATA_AT as usize + at);
        assert!(!verify());
        assert_eq!(disk.bad_copies(), [name_of(1)], "all of it is kept");
        let reconsider = |needed| disk.reconsider(POOL, ChunkId(1), needed).unwrap();
        assert!(!reconsider(len as u32 + 1));
        assert!(reconsider(len as u32));
        same(read(&disk, 1).unwrap(), &data[..len]);
        assert!(verify(), "the prefix is intact");
        assert_eq!((disk.counts().files, disk.counts().len), (1, len as u64));
    }
    assert_eq!(disk.bad_copies(), []);
    // A copy from repair replaces it.
    copy(&disk, 1, &data).await.unwrap();
    same(read(&disk, 1).unwrap(), &data);
    copy(&disk, 2, &data).await.unwrap();
    flip(&chunk_path(&dir, 2), layout::DATA_AT as usize + 300_000);
    assert!(!disk.verify(POOL, ChunkId(2)).unwrap());
    assert_eq!(disk.bad_copies(), [name_of(2)], "it was never flushed");
}

#[tokio::test]
async fn a_missing_file_is_a_bad_copy() {
    let dir = formatted();
    let disk = open(&dir);
    write(&disk, 1, &bytes(1, 70_000)).await.unwrap();
    fs::remove_file(chunk_path(&dir, 1)).unwrap();
    assert!(!disk.verify(POOL, ChunkId(1)).unwrap());
    assert_eq!(disk.bad_copies().len(), 1);
    copy(&disk, 1, &bytes(1, 70_000)).await.unwrap();
    same(read(&disk, 1).unwrap(), bytes(1, 70_000));
    assert_eq!(disk.bad_copies(), []);
}

#[tokio::test]
async fn a_transient_error_does_not_quarantine_a_chunk() {
    let dir = formatted();
    let disk = open(&dir);
    write(&disk, 1, &bytes(1, 200_000)).await.unwrap();
    let hanging = Hanging::at(&dir, &chunk_path(&dir, 1));
    let verifying = {
        let disk = disk.clone();
        std::thread::spawn(move || disk.verify(POOL, ChunkId(1)))
    };
    std::thread::sleep(Duration::from_millis(300));
    // The first read is blocked, and fails when the file is restored.
    hanging.end();
    assert!(verifying.join().unwrap().unwrap());
    assert_eq!(disk.bad_copies(), []);
    same(read(&disk, 1).unwrap(), bytes(1, 200_000));
}

#[tokio::test]
async fn a_quarantined_chunk_is_released_if_it_verifies() {
    let dir = formatted();
    let disk = open(&dir);
    write(&disk, 1, &bytes(1, 200_000)).await.unwrap();
    write_small(&disk, 2, &bytes(2, 700)).await.unwrap();
    let at = layout::DATA_AT as usize + 199_999;
    flip(&chunk_path(&dir, 1), at);
    flip(&segment_path(&dir, 0), 8192 + 40 + 699);
    let reconsider = |disk: &Disk, chunk| disk.reconsider(POOL, ChunkId(chunk), 1).unwrap();
    for chunk in [1, 2] {
        assert!(!disk.verify(POOL, ChunkId(chunk)).unwrap());
        assert!(!reconsider(&disk, chunk), "it is bad still");
        assert_eq!(code(read(&disk, chunk)), Code::ChecksumMismatch);
    }
    flip(&chunk_path(&dir, 1), at);
    flip(&segment_path(&dir, 0), 8192 + 40 + 699);
    assert!(reconsider(&disk, 1) && reconsider(&disk, 2));
    assert!(!reconsider(&disk, 3));
    for disk in [&disk, &open(&crashed(&dir))] {
        same(read(disk, 1).unwrap(), bytes(1, 200_000));
        same(read(disk, 2).unwrap(), bytes(2, 700));
        assert_eq!(disk.bad_copies(), []);
    }
    disk.stop().unwrap();
    drop(disk);
    // The same holds for a missing chunk whose file an operator has restored.
    let kept = dir.path().join("kept");
    fs::rename(chunk_path(&dir, 1), &kept).unwrap();
    let disk = open(&dir);
    assert!(!reconsider(&disk, 1) && disk.is_missing(POOL, ChunkId(1)));
    fs::rename(&kept, chunk_path(&dir, 1)).unwrap();
    assert_eq!(code(disk.read(POOL, ChunkId(1), 0, 1)), Code::ChunkMissing);
    assert!(reconsider(&disk, 1) && !disk.is_missing(POOL, ChunkId(1)));
    same(read(&disk, 1).unwrap(), bytes(1, 200_000));
}
