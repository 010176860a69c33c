//! Tests the costs of a disk with many small chunks.

use super::batches::{name, stored, write_batch};
use super::*;
use quarry_common::ids::PgId;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

const CHUNK_LEN: usize = 300;
const CHUNKS_PER_WRITE: u64 = 1_000;
const READS: u64 = 2_000;

/// A field of `/proc/thread-self/io` or `/proc/self/status`.
fn proc_field(file: &str, field: &str) -> u64 {
    let text = fs::read_to_string(file).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(field));
    line.unwrap()
        .split_whitespace()
        .next()
        .unwrap()
        .parse()
        .unwrap()
}

/// Runs `work`, and returns its result with the bytes that this thread read meanwhile.
fn bytes_read<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let so_far = || proc_field("/proc/thread-self/io", "rchar:");
    let before = so_far();
    let result = work();
    (result, so_far() - before)
}

#[tokio::test]
#[ignore = "slow: scripts/test.sh --long"]
async fn a_start_a_read_and_a_listing_read_little_of_a_million_small_chunks() {
    let dir = formatted();
    let mut disk = open(&dir);
    let mut written = 0;
    for chunks in [100_000, 1_000_000] {
        while written < chunks {
            let results = write_batch(&disk, written..written + CHUNKS_PER_WRITE, CHUNK_LEN).await;
            assert!(results.iter().all(Option::is_none));
            written += CHUNKS_PER_WRITE;
        }
        let resident = proc_field("/proc/self/status", "RssAnon:") >> 10;
        disk.stop().unwrap();
        drop(disk);
        let (opened, start) = bytes_read(|| open(&dir));
        disk = opened;
        assert_eq!(
            (disk.counts().small, disk.report()),
            (chunks, Report::default())
        );

        let ((), reads) = bytes_read(|| {
            for chunk in (0..READS).map(|number| number * 7_919 % chunks) {
                let found = disk.read_small_batch(&[(name(chunk), CHUNK_LEN as u32)]);
                assert_eq!(found, [stored(chunk, CHUNK_LEN)]);
            }
        });
        let read = reads / READS;

        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counters = PerfContext::default();
        counters.reset();
        let page = disk.group(POOL, (PgId(5), 64), None, 1_000).unwrap();
        assert_eq!(page.chunks.len(), 1_000);
        let listing = counters.metric(PerfMetric::BlockReadByte);

        println!(
            "{chunks} chunks: {resident} MiB resident after writing; bytes read: {start} by a start, {read} by a read, \
             {listing} by a page of a listing"
        );
        // A start reads metadata of the index tables, whose number depends on the compactions so far.
        assert!(start < 8 << 20 && read < 16 << 10 && listing < 256 << 10);
    }
}
