//! Tests of the fragments of erasure-coded chunks on a disk.

use super::*;

const CHUNK: ChunkId = ChunkId(5);
const LEN: u32 = 140_000;

fn name(index: u8) -> ChunkName {
    ChunkName::of_fragment(POOL, CHUNK, index)
}

fn contents(index: u8) -> Bytes {
    bytes(u64::from(index) + 1, LEN as usize)
}

async fn store(disk: &Disk, index: u8) {
    let data = contents(index);
    let mut writer = disk.create_copy(name(index).pool, CHUNK, LEN).unwrap();
    writer
        .append(vec![data.clone()], &frame_crcs(0, &data))
        .await
        .unwrap();
    writer.seal(LEN, Crc::of(&data)).await.unwrap();
}

fn read_fragment(disk: &Disk, index: u8) -> Result<Bytes> {
    Ok(disk.read(name(index).pool, CHUNK, 0, LEN)?.data)
}

#[tokio::test(flavor = "multi_thread")]
async fn fragments_are_found_by_their_index_alone_also_after_a_crash() {
    let dir = formatted();
    let disk = open(&dir);
    for index in [0, 7] {
        store(&disk, index).await;
    }
    let copy = crashed(&dir);
    remove_index(&copy);
    for disk in [disk, open(&copy)] {
        assert_eq!(disk.fragment_indexes(POOL).unwrap(), [0, 7]);
        assert!(disk.fragment_indexes(PoolId(2)).unwrap().is_empty());
        for index in [0, 7] {
            same(read_fragment(&disk, index).unwrap(), contents(index));
        }
        assert_eq!(code(read_fragment(&disk, 1)), Code::ChunkMissing);
        assert_eq!(code(disk.read(POOL, CHUNK, 0, 1)), Code::ChunkMissing);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fragment_under_the_name_of_another_is_quarantined() {
    let dir = formatted();
    let disk = open(&dir);
    store(&disk, 0).await;
    let copy = crashed(&dir);
    remove_index(&copy);
    let path = |index| shared::chunk_path(&DiskPaths::of(copy.path()), name(index));
    fs::rename(path(0), path(1)).unwrap();
    let disk = open(&copy);
    assert_eq!(disk.bad_copies(), [name(1)]);
    assert_eq!(disk.fragment_indexes(POOL).unwrap(), [1]);
    assert_eq!(code(read_fragment(&disk, 1)), Code::ChecksumMismatch);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_fragment_comes_back_only_with_the_expected_length() {
    let dir = formatted();
    let disk = open(&dir);
    store(&disk, 3).await;
    assert!(disk.delete(name(3).pool, CHUNK, || true).unwrap());
    disk.hold().set_restore(true);
    for len in [LEN - 1, LEN] {
        let deleted = Salvage::begin(&disk).unwrap().step(100).unwrap().remove(0);
        assert_eq!(deleted.name, name(3));
        assert_eq!(
            disk.undelete_fragment(deleted, len).await.unwrap(),
            len == LEN
        );
    }
    same(read_fragment(&disk, 3).unwrap(), contents(3));
}
