//! Sets whose members, such as the files that are open for reading, stay in them while any guard is alive.

use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

/// A reference count per key.
#[derive(Debug)]
pub struct Marks<K = InodeId>(Mutex<HashMap<K, u32>>, Notify);

/// A reference to a key, released on drop.
#[derive(Debug)]
pub struct Mark<K: Eq + Hash = InodeId>(Arc<Marks<K>>, K);

impl<K: Clone + Eq + Hash> Marks<K> {
    /// Creates an empty set.
    pub fn new() -> Arc<Marks<K>> {
        Arc::default()
    }

    /// Takes a reference to a key.
    pub fn mark(self: &Arc<Self>, key: K) -> Mark<K> {
        *lock(&self.0).entry(key.clone()).or_default() += 1;
        Mark(self.clone(), key)
    }

    /// Whether a key is marked.
    pub fn contains(&self, key: K) -> bool {
        lock(&self.0).contains_key(&key)
    }

    /// Whether nothing is marked.
    pub fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }

    /// All marked keys.
    pub fn all(&self) -> Vec<K> {
        lock(&self.0).keys().cloned().collect()
    }

    /// Waits until a key is not marked. Cancel-safe.
    pub async fn until_unmarked(&self, key: K) {
        loop {
            let changed = self.1.notified();
            if !self.contains(key.clone()) {
                return;
            }
            changed.await;
        }
    }
}

impl<K> Default for Marks<K> {
    fn default() -> Self {
        Marks(Mutex::default(), Notify::new())
    }
}

impl Mark {
    /// The marked inode.
    pub fn inode(&self) -> InodeId {
        self.1
    }
}

impl<K: Eq + Hash> Drop for Mark<K> {
    fn drop(&mut self) {
        let mut counts = lock(&self.0.0);
        if let Some(count) = counts.get_mut(&self.1).filter(|count| **count > 1) {
            *count -= 1;
        } else {
            counts.remove(&self.1);
            self.0.1.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::task::poll_once;

    #[test]
    fn a_key_is_marked_until_its_last_mark_goes() {
        let marks = Marks::new();
        let (first, second) = (marks.mark(1), marks.mark(1));
        let mut cleared = std::pin::pin!(marks.until_unmarked(1));
        drop(first);
        assert!(marks.contains(1) && poll_once(cleared.as_mut()).is_pending());
        drop(second);
        assert!(marks.is_empty() && poll_once(cleared).is_ready());
    }
}
