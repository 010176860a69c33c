use super::options::DELETED_MAX;
use super::*;
use quarry_common::Code;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

#[test]
fn a_state_that_is_in_use_is_reported_as_such() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Rocks::open(&dir.path().join("state"), RocksOptions::default());
    let first = open().unwrap();
    let error = open().map(drop).unwrap_err();
    assert_eq!(error.code, Code::Configuration, "{error}");
    assert!(
        error.text.contains("in use by another metaserver"),
        "{error}"
    );
    drop(first);
    open().unwrap();
}

#[test]
fn writes_wait_for_the_end_of_a_stall() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(&dir.path().join("state"), RocksOptions::default()).unwrap();
    let current = rocks.current().clone();
    let family = current.family(Family::Inodes).unwrap();
    // Every write fills a memtable, and writes stop while two wait for their flush.
    let tiny = [
        ("write_buffer_size", "65536"),
        ("max_write_buffer_number", "2"),
    ];
    current.db.set_options_cf(family, &tiny).unwrap();
    let has_stalled = || {
        let stats = current
            .db
            .property_value_cf(family, "rocksdb.cf-write-stall-stats");
        let stats = stats.unwrap().unwrap();
        assert!(stats.contains("total-stops: "), "{stats}");
        !stats.contains("total-stops: 0")
    };
    let begun = Instant::now();
    while !has_stalled() {
        assert!(begun.elapsed() < Duration::from_secs(60), "no stall");
        for value in 0..4 {
            let mut batch = Batch::new();
            batch.put(Family::Inodes, "key", vec![value; 128 << 10]);
            rocks.write(&batch).unwrap();
            assert_eq!(
                rocks.get(Family::Inodes, b"key").unwrap().unwrap()[0],
                value
            );
        }
    }
}

#[test]
fn scans_of_a_queue_clear_its_tombstones() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(&dir.path().join("state"), RocksOptions::default()).unwrap();
    let key = |number: u32| number.to_be_bytes().to_vec();
    let write = |change: &dyn Fn(&mut Batch)| {
        let mut batch = Batch::new();
        change(&mut batch);
        rocks.write(&batch).unwrap();
    };
    let first = || {
        let mut first = None;
        let mut visit = |key: &[u8], _: &[u8]| {
            first = Some(key.to_vec());
            ControlFlow::Break(())
        };
        rocks.scan(Family::System, &[], None, &mut visit).unwrap();
        first
    };
    let count = 3 * DELETED_MAX;
    // The deleted records must be on disk too.
    write(&|batch| (0..count).for_each(|number| batch.put(Family::System, key(number), "x")));
    rocks.flush().unwrap();
    write(&|batch| (0..count).for_each(|number| batch.delete(Family::System, key(number))));
    let of = |property: &str| {
        let current = rocks.current();
        let family = current.db.cf_handle(Family::System.name()).unwrap();
        let found = current.db.property_int_value_cf(family, property);
        found.unwrap().unwrap()
    };
    let begun = Instant::now();
    // A scan over the tombstones triggers a flush, and compaction then drops them.
    while of("rocksdb.num-deletes-active-mem-table") > u64::from(DELETED_MAX)
        || of("rocksdb.total-sst-files-size") > 10_000
    {
        assert!(begun.elapsed() < Duration::from_secs(30), "it stays");
        assert_eq!(first(), None);
        write(&|batch| {
            batch.put(Family::System, key(count), "x");
            batch.delete(Family::System, key(count));
        });
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn loaded_records_are_durable_and_states_share_one_cache() {
    let (dir, resources) = (tempfile::tempdir().unwrap(), Resources::for_check());
    for name in ["first", "second"] {
        let open = || Rocks::open_with(&dir.path().join(name), &resources).unwrap();
        let records = [
            (Family::Inodes, b"a"),
            (Family::Inodes, b"b"),
            (Family::Chunks, b"a"),
        ];
        let value = name.repeat(2_000);
        // Loading a table already caches its first and last block.
        let before = resources.cache.get_usage();
        {
            let rocks = open();
            let mut loader = Loader::new(&rocks).unwrap();
            for (family, key) in records {
                let mut block = crate::Block::new(family);
                block.push(key, value.as_bytes());
                loader.add(&block).unwrap();
            }
            loader.finish().unwrap();
        }
        let rocks = open();
        for (family, key) in records {
            assert_eq!(rocks.get(family, key).unwrap().unwrap(), value);
        }
        assert!(resources.cache.get_usage() > before + 3 * value.len());
    }
}
