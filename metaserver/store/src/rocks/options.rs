//! The memory and threads of the state's databases, and their RocksDB options.

use crate::{Family, rocks_error};
use quarry_common::computer::Computer;
use quarry_common::{Code, Error, Result};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DB, DBCompressionType,
    DBRecoveryMode, Options,
};
use std::path::Path;

/// The tunable options of the RocksDB backend.
#[derive(Clone, Debug)]
pub struct RocksOptions {
    /// Bytes of memory for blocks, indexes and filters of all families.
    pub cache_len: usize,
    /// Bytes of memory for writes of all families that are not flushed yet.
    pub write_buffer_len: usize,
}

impl Default for RocksOptions {
    /// 256 MiB of cache, up to 128 MiB of writes: about a million files are served from memory.
    fn default() -> RocksOptions {
        RocksOptions {
            cache_len: 256 << 20,
            write_buffer_len: quarry_common::memory::share(128 << 20, 16) as usize,
        }
    }
}

/// The memory and threads for the states of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Bytes for the blocks, indexes and filters of all states together.
    pub cache_len: usize,
    /// Bytes for the unflushed writes of each state. Under a common limit, idle states would keep a busy one flushing.
    pub write_buffer_len: usize,
    /// The threads that flush and compact. RocksDB has one pool of them for the whole process.
    pub jobs: usize,
}

impl Sizes {
    /// The defaults for a computer. Most of its memory is left to the kernel, which caches the blocks compressed.
    pub fn of(computer: Computer) -> Sizes {
        let part = |parts: u64| (computer.memory / parts) as usize;
        Sizes {
            cache_len: part(8).clamp(32 << 20, 256 << 20).max(part(16)),
            // Each Raft snapshot flushes, so a larger buffer would never fill.
            write_buffer_len: part(16)
                .clamp(16 << 20, 128 << 20)
                .max(part(256).min(512 << 20)),
            jobs: (computer.cores / 4).clamp(2, 16),
        }
    }
}

/// A block cache and the sizes that go with it. States that are opened with the same one share the cache.
#[derive(Clone)]
pub struct Resources {
    pub(super) sizes: Sizes,
    pub(super) cache: Cache,
}

impl Resources {
    /// Creates an empty cache.
    pub fn new(sizes: Sizes) -> Resources {
        Resources {
            sizes,
            cache: Cache::new_lru_cache(sizes.cache_len),
        }
    }

    /// For a check, which reads each block once. In a shared cache it would find blocks without reading their files.
    pub(super) fn for_check() -> Resources {
        Resources::from(RocksOptions {
            cache_len: 8 << 20,
            write_buffer_len: 16 << 20,
        })
    }
}

impl From<RocksOptions> for Resources {
    fn from(options: RocksOptions) -> Resources {
        Resources::new(Sizes {
            cache_len: options.cache_len,
            write_buffer_len: options.write_buffer_len,
            ..Sizes::of(Computer::current())
        })
    }
}

/// The purpose for which a database is opened.
pub(super) enum Use {
    ReadWrite,
    /// Reading only: the database's files stay as they are.
    Read,
}

/// The options that all families have in common.
pub(super) fn family_options(resources: &Resources) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&resources.cache);
    // Ten bits: one in a hundred lookups of a name that does not exist reads a block in vain.
    table.set_bloom_filter(10.0, false);
    // Partitioned, so that a lookup reads 4 KiB of an index or filter instead of a mebibyte, and the cache bounds them.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_top_level_index_and_filter(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_format_version(6);
    table.set_block_size(16 << 10);

    let mut family = Options::default();
    family.set_block_based_table_factory(&table);
    family.set_compression_type(DBCompressionType::Lz4);
    // One family may fill half of the common buffer before it is flushed (with all others).
    family.set_write_buffer_size(resources.sizes.write_buffer_len / 2);
    family.set_max_write_buffer_number(4);
    family
}

pub(super) fn open_db(path: &Path, resources: &Resources, purpose: Use) -> Result<DB> {
    let family = family_options(resources);
    let jobs = resources.sizes.jobs;
    let mut db = family.clone();
    db.create_if_missing(true);
    db.create_missing_column_families(true);
    db.set_atomic_flush(true);
    db.set_db_write_buffer_size(resources.sizes.write_buffer_len);
    db.set_paranoid_checks(true);
    // RocksDB has no write-ahead log to recover here. A damaged one fails the start.
    db.set_wal_recovery_mode(DBRecoveryMode::AbsoluteConsistency);
    db.set_max_background_jobs(jobs as i32);
    db.set_max_subcompactions(jobs.div_ceil(4) as u32);
    // RocksDB starts this many threads for each family, even an empty one. The open reports an unreadable directory.
    let files = std::fs::read_dir(path).map_or(0, Iterator::count);
    db.set_max_file_opening_threads((files / Family::COUNT).clamp(1, 16) as i32);
    db.set_bytes_per_sync(1 << 20);
    db.set_keep_log_file_num(4);
    db.set_max_log_file_size(16 << 20);

    let families = Family::ALL
        .iter()
        .map(|name| {
            let mut options = family.clone();
            if is_queue(*name) {
                let half = DELETIONS_WINDOW / 2;
                options.add_compact_on_deletion_collector_factory(DELETIONS_WINDOW, half, 0.5);
            }
            if matches!(name, Family::Dentries | Family::Chunks) {
                // Most lookups of new names and chunks find nothing, and a filter saves searching the memtable. It costs
                // 1.3 MiB per memtable, so not all families have one.
                options.set_memtable_prefix_bloom_ratio(0.02);
                options.set_memtable_whole_key_filtering(true);
            }
            ColumnFamilyDescriptor::new(name.name(), options)
        })
        .chain([ColumnFamilyDescriptor::new("default", family.clone())]);
    let opened = match purpose {
        Use::ReadWrite => DB::open_cf_descriptors(&db, path, families).and_then(limit_scans),
        Use::Read => DB::open_cf_descriptors_read_only(&db, path, families, false),
    };
    opened.map_err(|error| {
        // RocksDB has no error kind for a lock that another process, or this one, holds.
        let error_text = error.to_string();
        if error_text.contains("While lock file")
            || error_text.contains("lock hold by current process")
        {
            let text = format!(
                "the state database {} is in use by another metaserver: stop that one, or give \
                 this one its own directory",
                path.display()
            );
            return Error::new(Code::Configuration, text).with_source(error);
        }
        rocks_error(
            &format!("the state database {}", path.display()),
            "cannot be opened",
            error,
        )
    })
}

/// Whether records are deleted in order, so that a search for the first one must skip their tombstones.
fn is_queue(family: Family) -> bool {
    matches!(
        family,
        Family::System | Family::Sessions | Family::Dentries | Family::Doomed | Family::Dead
    )
}

/// A scan that skips this many tombstones in the memtable triggers a flush, and a run of half as many on disk triggers
/// a compaction. Without this, after 60,000 files had been created and deleted, the metaserver spent four fifths of its
/// time skipping tombstones.
pub(super) const DELETED_MAX: u32 = 8_192;
const DELETIONS_WINDOW: usize = 1_024;

/// RocksDB's C interface can set this option only on an open database.
fn limit_scans(db: DB) -> Result<DB, rocksdb::Error> {
    let most = DELETED_MAX.to_string();
    for family in Family::ALL.iter().filter(|family| is_queue(**family)) {
        if let Some(handle) = db.cf_handle(family.name()) {
            db.set_options_cf(handle, &[("memtable_op_scan_flush_trigger", &most)])?;
        }
    }
    Ok(db)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sizes_follow_the_machine() {
        let of = |cores, gib: u64| {
            let sizes = Sizes::of(Computer {
                cores,
                memory: gib << 30,
            });
            (
                sizes.cache_len >> 20,
                sizes.write_buffer_len >> 20,
                sizes.jobs,
            )
        };
        assert_eq!(of(1, 1), (128, 64, 2));
        assert_eq!(of(2, 24), (1_536, 128, 2));
        assert_eq!(of(64, 512), (32_768, 512, 16));
    }
}
