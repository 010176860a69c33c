//! Tests that the cache saves reads, stays small, and never disagrees with its store.

use super::records::{KEYS_MAX, LEN_MAX};
use super::*;
use crate::{Counted, Memory, Rocks, RocksOptions};

fn put(kv: &dyn Kv, key: &'static str, value: &'static str) {
    let mut batch = Batch::new();
    batch.put(Family::Inodes, key, value);
    kv.write(&batch).unwrap();
}

fn get(state: &dyn KvRead, key: &str) -> Option<Bytes> {
    state.get(Family::Inodes, key.as_bytes()).unwrap()
}

#[test]
fn written_and_read_records_are_served_without_the_store() {
    let store = Arc::new(Counted::default());
    put(&*store, "cold", "1");
    let recent = Recent::new(Arc::clone(&store) as Arc<dyn Kv>);
    for _ in 0..3 {
        put(&recent, "hot", "2");
        for state in [&recent as &dyn KvRead, &*recent.view()] {
            assert_eq!(get(state, "cold").unwrap(), "1");
            assert_eq!(get(state, "hot").unwrap(), "2");
            assert_eq!(get(state, "missing"), None);
        }
    }
    assert_eq!(store.gets(), 2);
}

#[test]
fn an_old_view_neither_sees_newer_values_nor_caches_its_own() {
    let store = Arc::new(Memory::new());
    put(&*store, "a", "1");
    let mut recent = Recent::new(Arc::clone(&store) as Arc<dyn Kv>);
    let old = recent.view();
    put(&recent, "a", "2");
    put(&recent, "b", "2");
    assert_eq!(
        (get(&*old, "a").unwrap(), get(&*old, "b")),
        ("1".into(), None)
    );
    assert_eq!(get(&recent, "a").unwrap(), "2");

    put(&*store, "a", "3");
    recent.forget();
    assert_eq!(get(&*old, "a").unwrap(), "1");
    assert_eq!(get(&recent, "a").unwrap(), "3");
    assert_eq!(get(&*old, "a").unwrap(), "1");
}

#[test]
fn an_import_replaces_cached_records() {
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join("copy");
    let recent = Recent::new(Arc::new(Memory::new()));
    put(&recent, "a", "1");
    recent.export(&copy).unwrap();
    put(&recent, "a", "2");
    put(&recent, "b", "2");
    recent.import(&copy).unwrap();
    assert_eq!(
        (get(&recent, "a").unwrap(), get(&recent, "b")),
        ("1".into(), None)
    );
}

#[test]
fn eviction_bounds_the_cache_and_leaves_no_stale_record() {
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(Rocks::open(dir.path(), RocksOptions::default()).unwrap());
    let recent = Recent::new(Arc::clone(&store) as Arc<dyn Kv>);
    let key = |number: usize| format!("{:05}", number % (3 * KEYS_MAX));
    for round in 0..400_usize {
        // One batch is too large to be cached.
        let count = if round == 300 { KEYS_MAX + 1 } else { 150 };
        let mut batch = Batch::new();
        for number in round * 137..round * 137 + count {
            match number % 5 {
                0 => batch.delete(Family::Inodes, key(number * 7)),
                _ => batch.put(Family::Inodes, key(number * 7), round.to_string()),
            }
        }
        batch.put(Family::Sessions, key(round), vec![7; round % 20 * 4_000]);
        Kv::write(&recent, &batch).unwrap();
        for key in (0..100).map(|number| key(round * 31 + number * 997)) {
            assert_eq!(
                get(&recent, &key),
                get(&*store, &key),
                "{key} in round {round}"
            );
        }
        let (keys, len) = recent.cache.current().records.size();
        assert!(keys <= 2 * (KEYS_MAX + 151) && len <= 2 * (LEN_MAX + 100_000));
    }
}

#[test]
fn concurrent_readers_see_whole_batches_in_order() {
    let recent = Recent::new(Arc::new(Memory::new()));
    let rounds = 2_000_u32;
    let scanned = |state: &dyn KvRead| {
        let last = state.last_before(Family::Inodes, b"", Bound::Unbounded);
        last.unwrap().map(|(_, value)| value)
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..rounds {
                let mut batch = Batch::new();
                for key in ["a", "b"] {
                    batch.put(Family::Inodes, key, round.to_be_bytes().to_vec());
                }
                Kv::write(&recent, &batch).unwrap();
            }
        });
        while !writer.is_finished() {
            let view = recent.view();
            let first = get(&*view, "a");
            assert_eq!((&first, &first), (&scanned(&*view), &get(&*view, "b")));
            let second = scanned(&recent);
            assert!(first <= second && second <= get(&recent, "a"));
        }
    });
}
