//! Records the dentries that got a long TTL, so that the next process can expire them.
//!
//! The kernel can drop all dentries at once, but that detaches the mounts below them, such as a container's volumes.

use super::entry::Entry;
use super::store::{Record, Store};
use quarry_client::Client;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::task;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The number of new names after which old ones are removed.
const SWEEP_AFTER: usize = 1 << 16;

/// The time within which the kernel is notified of a name that has left the metadata cache.
const EXPIRY_DELAY: Duration = Duration::from_secs(5);

/// A superset of the dentries that the kernel uses without a request.
pub struct CachedNames {
    store: Arc<Store>,
    hasher: RandomState,
    /// By the hash of the directory and the name. A counter is odd while its dentry may have a long TTL, and rises with
    /// each reply that gives it one.
    records: Mutex<HashMap<u64, Record>>,
    /// The number of names added since the last sweep.
    added: AtomicUsize,
}

impl CachedNames {
    /// Creates an empty set.
    pub fn new(store: Arc<Store>) -> CachedNames {
        CachedNames {
            store,
            hasher: RandomState::new(),
            records: Mutex::default(),
            added: AtomicUsize::new(0),
        }
    }

    /// Adds a name before the reply that lets the kernel cache it.
    pub fn add(&self, dir: InodeId, name: &[u8]) {
        let hash = self.hasher.hash_one((dir, name));
        let mut records = lock(&self.records);
        let record = records.entry(hash).or_insert_with(|| {
            self.added.fetch_add(1, Ordering::Relaxed);
            self.store.add(&Entry::Name(dir, name.to_vec()))
        });
        let lease = (record.counter().load(Ordering::Relaxed) + 1) | 1;
        record.counter().store(lease, Ordering::Relaxed);
    }

    /// Identifies the long TTL that a dentry may have.
    pub fn lease(&self, dir: InodeId, name: &[u8]) -> Option<u64> {
        let hash = self.hasher.hash_one((dir, name));
        let lease = lock(&self.records)
            .get(&hash)?
            .counter()
            .load(Ordering::Relaxed);
        (lease % 2 == 1).then_some(lease)
    }

    /// Runs `invalidate`, and records that the dentry has no long TTL, unless it got one meanwhile.
    pub fn end_lease<T>(&self, dir: InodeId, name: &[u8], invalidate: impl FnOnce() -> T) -> T {
        let lease = self.lease(dir, name);
        let done = invalidate();
        let hash = self.hasher.hash_one((dir, name));
        if let Some((lease, record)) = lease.zip(lock(&self.records).get(&hash)) {
            record.counter().fetch_max(lease + 1, Ordering::Relaxed);
        }
        done
    }

    /// Removes the names that the metadata cache no longer has, if that is due.
    pub fn sweep(self: &Arc<Self>, client: &Client) {
        if self.added.load(Ordering::Relaxed) < SWEEP_AFTER {
            return;
        }
        self.added.store(0, Ordering::Relaxed);
        let lease = |record: &Record| record.counter().load(Ordering::Relaxed);
        let mut old: HashMap<u64, u64> = lock(&self.records)
            .iter()
            .map(|(hash, record)| (*hash, lease(record).next_multiple_of(2)))
            .collect();
        for (dir, names) in client.metadata_caches().flat_map(|cache| cache.names()) {
            for name in names {
                old.remove(&self.hasher.hash_one((dir, &name[..])));
            }
        }
        let names = self.clone();
        task::spawn(async move {
            tokio::time::sleep(EXPIRY_DELAY).await;
            lock(&names.records)
                .retain(|hash, record| old.get(hash).is_none_or(|ended| lease(record) > *ended));
        });
    }
}
