//! Maps FUSE file handles to open files and directories.

use fuser::{Errno, FileHandle};
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// The next handle, shared by all tables.
static NEXT: AtomicU64 = AtomicU64::new(1);

/// A table of open objects by FUSE handle. Handles are never reused, even across tables.
#[derive(Debug)]
pub struct Handles<T> {
    open: Mutex<HashMap<u64, Arc<T>>>,
}

impl<T> Default for Handles<T> {
    fn default() -> Handles<T> {
        Handles {
            open: Mutex::default(),
        }
    }
}

impl<T> Handles<T> {
    fn open(&self) -> MutexGuard<'_, HashMap<u64, Arc<T>>> {
        lock(&self.open)
    }

    /// Adds an object and returns its handle.
    pub fn add(&self, thing: T) -> FileHandle {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        self.open().insert(number, Arc::new(thing));
        FileHandle(number)
    }

    /// The object for a handle.
    ///
    /// # Errors
    /// `EBADF` for an unknown handle, which the kernel never sends.
    pub fn get(&self, handle: FileHandle) -> Result<Arc<T>, Errno> {
        self.open().get(&handle.0).cloned().ok_or(Errno::EBADF)
    }

    /// All open objects.
    pub fn all(&self) -> Vec<Arc<T>> {
        self.open().values().cloned().collect()
    }

    /// Whether any open object satisfies `is_one`.
    pub fn any(&self, is_one: impl Fn(&T) -> bool) -> bool {
        self.open().values().any(|open| is_one(open))
    }

    /// Removes an object.
    pub fn remove(&self, handle: FileHandle) -> Option<Arc<T>> {
        self.open().remove(&handle.0)
    }
}
