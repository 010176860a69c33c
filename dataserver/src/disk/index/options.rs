//! The RocksDB options of a disk's index.

use quarry_common::sync::lock;
use rocksdb::{BlockBasedIndexType, BlockBasedOptions, Cache, Env, LogLevel, Options};
use std::sync::Mutex;

/// The size of the write buffer: about a thousand chunk files or a hundred thousand small chunks.
/// It is small because a crash loses it and recovery must rescan those chunks.
const WRITE_BUFFER_LEN: usize = 8 << 20;

/// The block cache size per disk. RocksDB splits it into shards of 512 KiB, and never keeps a block that exceeds its shard.
const CACHE_LEN: u64 = 32 << 20;

/// Threads for disks that are closing, and for a metaserver in the same process.
const SPARE_THREADS: usize = 4;

/// Grows RocksDB's thread pools, which the whole process shares. An index runs one flush and one compaction at a time, so
/// none then waits for the index of a slow or hung disk.
pub fn size_thread_pools(disks: usize) {
    static THREADS: Mutex<i32> = Mutex::new(0);
    let mut threads = lock(&THREADS);
    *threads = (*threads).max((disks + SPARE_THREADS) as i32);
    match Env::new() {
        Ok(mut env) => {
            env.set_high_priority_background_threads(*threads);
            env.set_low_priority_background_threads(*threads);
        }
        Err(error) => tracing::warn!("cannot size the thread pools of the disk indexes: {error}"),
    }
}

/// The options with which an index is opened.
pub fn options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_write_buffer_size(WRITE_BUFFER_LEN);
    options.set_max_write_buffer_number(3);
    options.set_max_open_files(256);
    // With the default of 64 shards, five tables that hash to one shard would keep reopening each other.
    options.set_table_cache_num_shard_bits(0);
    options.set_log_level(LogLevel::Warn);
    options.set_keep_log_file_num(2);
    options.set_max_background_jobs(2);
    // Every new chunk is looked up first, and is neither in the memtable nor in a table.
    options.set_memtable_prefix_bloom_ratio(0.1);
    options.set_memtable_whole_key_filtering(true);
    options.set_block_based_table_factory(&table_options());
    options
}

fn table_options() -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(
        quarry_common::memory::share(CACHE_LEN, 32) as usize,
    ));
    table.set_bloom_filter(10.0, false);
    // A whole filter exceeds a cache shard at about 200,000 chunks per table, and a whole index block later. Partitions have
    // 4 KiB, and always go through the block cache.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    // Each open table keeps its top-level blocks outside the cache. In tables of release 0.1.0 those are the whole filter and
    // index, until a compaction rewrites them. Pinning them in the cache instead would leave their shards no space for data.
    table.set_cache_index_and_filter_blocks(false);
    table
}
