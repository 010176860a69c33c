//! The evicted items whose registrations have yet to be returned. They are only candidates, and may be cached again.

use super::Names;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::wire::meta::ALL_NAMES;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// The limit on queued items, enough for a generation of the largest cache. Further items stay registered until they
/// change or the stream ends.
const QUEUED_MAX: usize = 3 << 17;

/// An inode, or a name in it.
pub(crate) type Item = (InodeId, Option<Box<[u8]>>);

/// A bounded queue of items.
#[derive(Default)]
pub(crate) struct Evicted {
    queue: Mutex<VecDeque<Item>>,
    /// Whether any attributes have been evicted.
    has_inodes: AtomicBool,
}

impl Evicted {
    fn add(&self, items: impl IntoIterator<Item = Item>) {
        let mut queue = lock(&self.queue);
        let space = QUEUED_MAX - queue.len();
        queue.extend(items.into_iter().take(space));
    }

    pub(super) fn add_inodes(&self, inodes: Vec<InodeId>) {
        if !inodes.is_empty() {
            self.has_inodes.store(true, Ordering::Relaxed);
            self.add(inodes.into_iter().map(|inode| (inode, None)));
        }
    }

    pub(super) fn add_names(&self, names: Names) {
        for (dir, names) in names {
            let names = names.into_iter().chain([ALL_NAMES.into()]);
            self.add(names.map(|name| (dir, Some(name))));
        }
    }

    /// Adds an inode that the handler may have used beyond its eviction.
    pub fn handle_unused(&self, inode: InodeId) {
        if self.has_inodes.load(Ordering::Relaxed) {
            self.add([(inode, None)]);
        }
    }

    /// Takes up to `count` of the oldest items.
    pub fn take(&self, count: usize) -> Vec<Item> {
        let mut queue = lock(&self.queue);
        if queue.len() > count {
            queue.drain(..count).collect()
        } else {
            std::mem::take(&mut *queue).into()
        }
    }

    /// Forgets all items, because their registrations have ended with the stream.
    pub fn clear(&self) {
        self.has_inodes.store(false, Ordering::Relaxed);
        *lock(&self.queue) = VecDeque::new();
    }
}
