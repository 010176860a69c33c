//! Bulk writes beside small work.

use super::*;

#[tokio::test]
async fn frames_that_rounds_divide_are_stored_intact() {
    let dir = formatted();
    let disk = open(&dir);
    // One chunk is written from aligned memory without a copy, and the other through the buffer.
    let (len, padded) = (12 << 20, bytes(1, 13 << 20));
    let start = padded.as_ptr().align_offset(layout::SECTOR_LEN);
    let (aligned, copied) = (padded.slice(start..start + len), bytes(2, len + 5));
    let write_aligned = async {
        let writer = disk.create_chunk(POOL, ChunkId(1), len as u32)?;
        for frame in aligned.chunks(FRAME_LEN_MAX) {
            let pieces = frame
                .chunks(256 << 10)
                .map(|piece| aligned.slice_ref(piece));
            writer
                .append(pieces.collect(), &checksum::blocks(frame))
                .await?;
        }
        writer.seal(len as u32, Crc::of(&aligned)).await
    };
    let small_work = async {
        for chunk in 3..u64::MAX {
            write_small(&disk, chunk, &bytes(chunk, 100)).await.unwrap();
            disk.small_work().note_served();
        }
    };
    let bulk = async { tokio::try_join!(write_aligned, write(&disk, 2, &copied)).unwrap() };
    tokio::select! {
        ((), ()) = bulk => {}
        () = small_work => {}
    }
    assert!(read(&disk, 1).unwrap() == aligned && read(&disk, 2).unwrap() == copied);
}
