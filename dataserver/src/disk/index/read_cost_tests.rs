//! Tests that the cost of lookups and scans does not grow with the index.

use super::*;
use crate::disk::format::name::orders_of;
use quarry_common::ids::{ChunkId, ClusterId, DiskId, PgId, PoolId};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use rocksdb::{BlockBasedOptions, Cache};

const DISK: DiskIdentity = DiskIdentity {
    cluster: ClusterId([1; 16]),
    disk: DiskId(1),
};
const LOOKUPS: u64 = 1_000;

/// One data block, with some space for the first reads of partitions.
const BYTES_PER_LOOKUP_MAX: u64 = 6 << 10;

/// The table options of release 0.1.0.
fn released() -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(32 << 20));
    table.set_cache_index_and_filter_blocks(true);
    table.set_bloom_filter(10.0, false);
    let mut options = options::options();
    options.set_block_based_table_factory(&table);
    options
}

fn name(chunk: u64) -> ChunkName {
    ChunkName {
        pool: PoolId(1),
        chunk: ChunkId(chunk),
    }
}

fn entry(chunk: u64) -> Entry {
    Entry::Small {
        len: 1024,
        crc: Crc::of(&chunk.to_le_bytes()),
        segment: SegmentId((chunk / 200_000) as u32),
        at: (chunk % 200_000 * 1072) as _,
    }
}

/// An index of that many small chunks, compacted into one table.
fn filled(chunks: u64, options: &Options) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let index = Index::open_with(dir.path(), DISK, options).unwrap();
    for first in (0..chunks).step_by(1_000) {
        let batch = (first..first + 1_000).map(|chunk| (name(chunk), entry(chunk)));
        index.put(&batch.collect::<Vec<_>>()).unwrap();
    }
    index.db.compact_range(None::<&[u8]>, None::<&[u8]>);
    assert_eq!(index.db.live_files().unwrap().len(), 1);
    dir
}

/// The mean bytes read from tables to find one chunk and to miss another, starting with an empty cache.
fn bytes_per_lookup(dir: &Path, chunks: u64, options: &Options) -> u64 {
    let index = Index::open_with(dir, DISK, options).unwrap();
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counters = PerfContext::default();
    counters.reset();
    for number in 0..LOOKUPS {
        let chunk = number * 7_919 % chunks;
        assert_eq!(index.get(name(chunk)).unwrap(), Some(entry(chunk)));
        assert!(!index.contains(name(chunks + chunk)).unwrap());
    }
    counters.metric(PerfMetric::BlockReadByte) / LOOKUPS
}

#[test]
fn a_lookup_reads_about_one_block_however_large_the_index_is() {
    for chunks in [40_000, 500_000] {
        let dir = filled(chunks, &options::options());
        let bytes = bytes_per_lookup(dir.path(), chunks, &options::options());
        let rolled_back = bytes_per_lookup(dir.path(), chunks, &released());
        println!("{chunks} chunks: {bytes} bytes, {rolled_back} after a rollback");
        assert!(bytes.max(rolled_back) <= BYTES_PER_LOOKUP_MAX);
    }
}

#[test]
fn a_lookup_reads_about_one_block_of_a_table_of_the_first_release() {
    for chunks in [40_000, 500_000] {
        let dir = filled(chunks, &released());
        let before = bytes_per_lookup(dir.path(), chunks, &released());
        let bytes = bytes_per_lookup(dir.path(), chunks, &options::options());
        println!("{chunks} chunks: {bytes} bytes, {before} with the options of 0.1.0");
        assert!(bytes <= BYTES_PER_LOOKUP_MAX);
        // The table is large enough to show the fault.
        assert_eq!(before > 1 << 20, chunks == 500_000);
    }
}

#[test]
fn a_scan_does_not_step_over_the_deleted_chunks_beyond_its_range() {
    const CHUNKS: u64 = 4_000;
    const GROUPS: u32 = 16;
    let dir = filled(CHUNKS, &options::options());
    let index = Index::open(dir.path(), DISK).unwrap();
    for chunk in 0..CHUNKS {
        index.remove(name(chunk)).unwrap();
    }
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counters = PerfContext::default();
    counters.reset();
    // The scans of a start.
    assert_eq!(read_segments(&index.db).unwrap().len(), 1);
    for folder in 0..=u8::MAX {
        assert_eq!(index.files_in(folder).unwrap(), []);
    }
    assert_eq!(counters.metric(PerfMetric::InternalDeleteSkippedCount), 0);
    // The listings of all groups pass each deleted chunk once.
    for pg in (0..GROUPS).map(PgId) {
        let listed = index.group(PoolId(1), orders_of(pg, GROUPS), (0, ChunkId(0)));
        assert_eq!(listed.count(), 0);
    }
    assert_eq!(
        counters.metric(PerfMetric::InternalDeleteSkippedCount),
        CHUNKS
    );
}
