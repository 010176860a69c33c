//! A chunk takes space for its data, whatever capacity its writer has announced.

use super::*;
use std::os::unix::fs::MetadataExt;

#[tokio::test]
async fn a_growing_chunk_allocates_little_more_than_its_data() {
    let dir = formatted();
    let (disk, data) = (open(&dir), bytes(1, 1_000_000));
    let writer = disk.create_chunk(POOL, ChunkId(1), CHUNK_LEN_MAX).unwrap();
    for at in (0..data.len()).step_by(100_000) {
        let end = at + 100_000;
        append(&writer, at, data.slice(at..end)).await.unwrap();
        writer
            .flush(end as u32, Crc::of(&data[..end]))
            .await
            .unwrap();
        let allocated = fs::metadata(chunk_path(&dir, 1)).unwrap().blocks() * 512;
        assert!(allocated < 2 * end as u64, "{allocated} for {end}");
    }
    same(read(&open(&crashed(&dir)), 1).unwrap(), &data);
}

#[tokio::test]
async fn an_open_chunk_whose_data_ends_like_a_chunk_file_is_recovered() {
    let dir = formatted();
    let disk = open(&dir);
    write(&disk, 1, &bytes(1, 100_000)).await.unwrap();
    let data = Bytes::from(fs::read(chunk_path(&dir, 1)).unwrap());
    let writer = disk.create_chunk(POOL, ChunkId(2), CHUNK_LEN_MAX).unwrap();
    append(&writer, 0, data.clone()).await.unwrap();
    writer
        .flush(data.len() as u32, Crc::of(&data))
        .await
        .unwrap();
    same(read(&open(&crashed(&dir)), 2).unwrap(), &data);
}
