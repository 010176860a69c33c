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
    /// By the hash of the directory and the name.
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
        lock(&self.records).entry(hash).or_insert_with(|| {
            self.added.fetch_add(1, Ordering::Relaxed);
            self.store.add(&Entry::Name(dir, name.to_vec()))
        });
    }

    /// Removes the names that the metadata cache no longer has, if that is due.
    pub fn sweep(&self, client: &Client) {
        if self.added.load(Ordering::Relaxed) < SWEEP_AFTER {
            return;
        }
        self.added.store(0, Ordering::Relaxed);
        let mut old = std::mem::take(&mut *lock(&self.records));
        for (dir, names) in client.metadata_caches().flat_map(|cache| cache.names()) {
            let hashes = names
                .iter()
                .map(|name| self.hasher.hash_one((dir, &name[..])));
            lock(&self.records).extend(hashes.filter_map(|hash| old.remove_entry(&hash)));
        }
        let gone: Vec<Record> = old.into_values().collect();
        task::spawn(async move {
            tokio::time::sleep(EXPIRY_DELAY).await;
            drop(gone);
        });
    }
}
