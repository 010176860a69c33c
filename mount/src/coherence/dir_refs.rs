//! Reference counts that mark inodes, such as busy or stale directories, while any guard is alive.

use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::Notify;

/// A reference count per directory.
#[derive(Debug, Default)]
pub struct DirRefCounts {
    dirs: Mutex<HashMap<InodeId, u32>>,
    marked: Notify,
    cleared: Notify,
}

/// A reference to one or two directories, released on drop.
#[derive(Debug)]
pub struct DirRef {
    marks: Arc<DirRefCounts>,
    dirs: [Option<InodeId>; 2],
}

impl DirRefCounts {
    fn dirs(&self) -> MutexGuard<'_, HashMap<InodeId, u32>> {
        lock(&self.dirs)
    }

    /// Takes a reference to one or two directories.
    pub fn mark(self: &Arc<Self>, one: InodeId, other: Option<InodeId>) -> DirRef {
        let (marks, dirs) = (self.clone(), [Some(one), other]);
        for dir in dirs.iter().flatten() {
            *self.dirs().entry(*dir).or_default() += 1;
        }
        self.marked.notify_waiters();
        DirRef { marks, dirs }
    }

    /// Whether a directory is referenced.
    pub fn contains(&self, dir: InodeId) -> bool {
        self.dirs().contains_key(&dir)
    }

    /// Whether nothing is referenced.
    pub fn is_empty(&self) -> bool {
        self.dirs().is_empty()
    }

    /// All that is referenced.
    pub fn all(&self) -> Vec<InodeId> {
        self.dirs().keys().copied().collect()
    }

    /// Waits until a directory is referenced. Cancel-safe.
    pub async fn marked(&self, dir: InodeId) {
        loop {
            let marked = self.marked.notified();
            if self.contains(dir) {
                return;
            }
            marked.await;
        }
    }

    /// Waits until a directory is no longer referenced. Cancel-safe.
    pub async fn cleared(&self, dir: InodeId) {
        loop {
            let cleared = self.cleared.notified();
            tokio::pin!(cleared);
            cleared.as_mut().enable();
            if !self.contains(dir) {
                return;
            }
            cleared.await;
        }
    }
}

impl Drop for DirRef {
    fn drop(&mut self) {
        let mut dirs = self.marks.dirs();
        for dir in self.dirs.iter().flatten() {
            if let Some(count) = dirs.get_mut(dir) {
                *count -= 1;
                if *count == 0 {
                    dirs.remove(dir);
                    self.marks.cleared.notify_waiters();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::task::poll_once;

    #[test]
    fn a_wait_for_a_mark_ends_with_a_mark_of_that_directory() {
        let marks = Arc::<DirRefCounts>::default();
        let mut marked = std::pin::pin!(marks.marked(InodeId(1)));
        assert!(poll_once(marked.as_mut()).is_pending());
        let _other = marks.mark(InodeId(2), None);
        assert!(poll_once(marked.as_mut()).is_pending());
        let _own = marks.mark(InodeId(1), None);
        assert!(poll_once(marked).is_ready());
    }

    #[test]
    fn a_directory_is_marked_until_its_last_mark_goes() {
        let marks = Arc::<DirRefCounts>::default();
        let (one, other) = (InodeId(1), InodeId(2));
        let first = marks.mark(one, Some(other));
        let second = marks.mark(one, Some(one));
        drop(first);
        assert!(marks.contains(one) && !marks.contains(other));
        drop(second);
        assert!(!marks.contains(one));
    }
}
