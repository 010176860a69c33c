//! Maps FUSE file handles to open files and directories.

use crate::restart::entry::Entry;
use crate::restart::store::{Record, Store};
use fuser::{Errno, FileHandle};
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// The next handle, shared by all tables.
static NEXT: AtomicU64 = AtomicU64::new(1);

/// An open object that the mount's next process can open again.
pub trait Reopenable {
    /// The entry from which that process reopens it.
    fn entry(&self, handle: u64) -> Entry;

    /// The counter of that entry.
    fn counter(&self) -> u64 {
        0
    }
}

/// A table of open objects by FUSE handle. Handles are unique across tables.
#[derive(Debug)]
pub struct Handles<T> {
    store: Arc<Store>,
    open: Mutex<HashMap<u64, (Arc<T>, Record)>>,
}

impl<T: Reopenable> Handles<T> {
    /// Creates an empty table.
    pub fn new(store: &Arc<Store>) -> Handles<T> {
        Handles {
            store: store.clone(),
            open: Mutex::default(),
        }
    }

    /// Adds an object and returns its handle.
    pub fn add(&self, open: T) -> FileHandle {
        let handle = NEXT.fetch_add(1, Ordering::Relaxed);
        self.insert(handle, open);
        FileHandle(handle)
    }

    /// Adds an object under a given handle.
    pub fn insert(&self, handle: u64, open: T) {
        NEXT.fetch_max(handle + 1, Ordering::Relaxed);
        let record = self.record(handle, &open);
        lock(&self.open).insert(handle, (Arc::new(open), record));
    }

    fn record(&self, handle: u64, open: &T) -> Record {
        let record = self.store.add(&open.entry(handle));
        record.counter().store(open.counter(), Ordering::Relaxed);
        record
    }

    /// Brings the entries of all objects up to date.
    pub fn record_again(&self) {
        for (handle, (open, record)) in lock(&self.open).iter_mut() {
            *record = self.record(*handle, open);
        }
    }

    /// The object for a handle.
    ///
    /// # Errors
    /// `ESTALE` for a directory that was removed before this process took over.
    pub fn get(&self, handle: FileHandle) -> Result<Arc<T>, Errno> {
        let open = lock(&self.open);
        Ok(open.get(&handle.0).ok_or(Errno::ESTALE)?.0.clone())
    }

    /// All open objects with their handles.
    pub fn all(&self) -> Vec<(u64, Arc<T>)> {
        let open = lock(&self.open);
        open.iter()
            .map(|(handle, (open, _))| (*handle, open.clone()))
            .collect()
    }

    /// Whether any open object satisfies `is_one`.
    pub fn any(&self, is_one: impl Fn(&T) -> bool) -> bool {
        lock(&self.open).values().any(|(open, _)| is_one(open))
    }

    /// Removes an object. The next process still finds it while the record lives.
    pub fn remove(&self, handle: FileHandle) -> Option<(Arc<T>, Record)> {
        lock(&self.open).remove(&handle.0)
    }
}

/// Skips the handles that earlier processes of the mount may have given out. Each starts from the nanoseconds since
/// boot, and takes longer than that for an open.
pub fn skip_earlier_handles() {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    NEXT.fetch_max(
        (now.tv_sec * 1_000_000_000 + now.tv_nsec).cast_unsigned(),
        Ordering::Relaxed,
    );
}
