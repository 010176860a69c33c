//! The RocksDB options of a disk's index.

use quarry_common::computer::Computer;
use quarry_common::sync::lock;
use rocksdb::{BlockBasedIndexType, BlockBasedOptions, Cache, Env, LogLevel, Options};
use std::sync::Mutex;

/// The size of the write buffer: about a thousand chunk files or a hundred thousand small chunks.
/// It is small because a crash loses it and recovery must rescan those chunks.
const WRITE_BUFFER_LEN: usize = 8 << 20;

/// The bounds of a disk's block cache. RocksDB splits it into shards of 512 KiB or more, and never keeps a block that exceeds
/// its shard.
const CACHE_LEN_MIN: u64 = 32 << 20;
const CACHE_LEN_MAX: u64 = 2 << 30;

/// More concurrent compactions of one index would only compete for its device.
const COMPACTIONS_MAX: usize = 4;

/// Threads for disks that are closing, and for a metaserver in the same process.
const SPARE_THREADS: usize = 4;

/// The highest number of disks that this process was configured with.
static DISKS: Mutex<usize> = Mutex::new(0);

/// The part of the computer that one index gets.
#[derive(Debug, PartialEq, Eq)]
struct Share {
    cache_len: u64,
    compactions: usize,
}

impl Share {
    /// The indexes together get 1/32 of the memory and half of the cores. Outside a dataserver, `disks` is 0.
    fn of(computer: Computer, disks: usize) -> Share {
        let memory = computer.memory / 32;
        let cores = computer.cores / 2;
        let least = memory.clamp(CACHE_LEN_MIN / 8, CACHE_LEN_MIN);
        Share {
            cache_len: memory
                .checked_div(disks as u64)
                .unwrap_or(0)
                .clamp(least, CACHE_LEN_MAX),
            compactions: cores
                .checked_div(disks)
                .unwrap_or(0)
                .clamp(1, COMPACTIONS_MAX),
        }
    }
}

/// Divides the computer among the indexes that are opened from now on, and sizes RocksDB's thread pools, which the whole
/// process shares. They have a thread for every job of every index, so none waits for the index of a slow or hung disk.
pub fn size_thread_pools(disks: usize) {
    let mut most = lock(&DISKS);
    *most = disks.max(*most);
    let compactions = *most * Share::of(Computer::current(), *most).compactions;
    match Env::new() {
        Ok(mut env) => {
            env.set_high_priority_background_threads((*most + SPARE_THREADS) as i32);
            env.set_low_priority_background_threads((compactions + SPARE_THREADS) as i32);
        }
        Err(error) => tracing::warn!("cannot size the thread pools of the disk indexes: {error}"),
    }
}

/// The options with which an index is opened.
pub fn options() -> Options {
    let share = Share::of(Computer::current(), *lock(&DISKS));
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_write_buffer_size(WRITE_BUFFER_LEN);
    options.set_max_write_buffer_number(3);
    options.set_max_open_files(256);
    // With the default of 64 shards, five tables that hash to one shard would keep reopening each other.
    options.set_table_cache_num_shard_bits(0);
    options.set_log_level(LogLevel::Warn);
    options.set_keep_log_file_num(2);
    options.set_max_background_jobs(1 + share.compactions as i32);
    // Every new chunk is looked up first, and is neither in the memtable nor in a table.
    options.set_memtable_prefix_bloom_ratio(0.1);
    options.set_memtable_whole_key_filtering(true);
    options.set_block_based_table_factory(&table_options(share.cache_len));
    options
}

fn table_options(cache_len: u64) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(cache_len as usize));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_and_compactions_follow_the_computer() {
        for (computer, disks, expected) in [
            (Computer::SMALL, 12, (32, 1)),
            (Computer::LARGE, 12, (1_365, 2)),
            (Computer::LARGE, 1, (2_048, 4)),
            (Computer::LARGE, 0, (32, 1)),
        ] {
            let share = Share::of(computer, disks);
            assert_eq!((share.cache_len >> 20, share.compactions), expected);
        }
    }
}
