//! The table of a connection's shared open files, one per inode.

use super::SharedFile;
use crate::context::locks::LockLossHandler;
use crate::file::reader::Reader;
use crate::meta::cache::BoxFuture;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Attr;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;
use tokio::task::JoinSet;

/// The shared files that are open, and a count of write-back losses.
#[derive(Default)]
pub(crate) struct SharedFiles {
    files: Mutex<HashMap<InodeId, Weak<SharedFile>>>,
    losses: AtomicU64,
}

impl SharedFiles {
    fn lock(&self) -> MutexGuard<'_, HashMap<InodeId, Weak<SharedFile>>> {
        self.files.lock().expect("no holder of this lock panics")
    }

    /// Returns all open files.
    pub(crate) fn all(&self) -> Vec<Arc<SharedFile>> {
        self.lock().values().filter_map(Weak::upgrade).collect()
    }

    /// Returns the open file of an inode, if there is one.
    pub(crate) fn get(&self, inode: InodeId) -> Option<Arc<SharedFile>> {
        self.lock().get(&inode).and_then(Weak::upgrade)
    }

    /// Returns the open file for freshly fetched attributes, and opens it with `open` if necessary.
    pub(crate) fn get_or_open(
        self: &Arc<Self>,
        attr: &Attr,
        open: impl FnOnce() -> Result<Reader>,
    ) -> Result<Arc<SharedFile>> {
        let mut files = self.lock();
        if let Some(file) = files.get(&attr.inode).and_then(Weak::upgrade) {
            file.reader.forget_others(attr.data_version);
            return Ok(file);
        }
        let file = SharedFile::from_reader(open()?, Arc::clone(self));
        files.insert(attr.inode, Arc::downgrade(&file));
        Ok(file)
    }

    /// Syncs all open files concurrently, and returns those that failed or timed out.
    pub(crate) async fn sync_all(&self, timeout: Duration) -> Vec<(InodeId, Error)> {
        let mut syncing = JoinSet::new();
        for file in self.all() {
            syncing.spawn(async move {
                let synced = tokio::time::timeout(timeout, file.sync()).await;
                let late = || {
                    let text =
                        format!("the cluster did not respond within {} s", timeout.as_secs());
                    Err(Error::new(Code::Unreachable, text))
                };
                (file.inode, synced.unwrap_or_else(|_| late()))
            });
        }
        let ended = syncing.join_all().await.into_iter();
        ended
            .filter_map(|(inode, synced)| Some((inode, synced.err()?)))
            .collect()
    }

    /// Returns how often an open file has lost uncommitted data.
    pub(crate) fn losses(&self) -> u64 {
        self.losses.load(Ordering::Relaxed)
    }

    /// Counts a loss of written data, and removes the file so that the next open creates a new one.
    pub(super) fn handle_loss(&self, of: &SharedFile) {
        self.losses.fetch_add(1, Ordering::Relaxed);
        self.remove(of);
    }

    /// Removes a file from the table.
    pub(super) fn remove(&self, gone: &SharedFile) {
        let mut files = self.lock();
        // A newer file may have replaced it.
        let is_it = |file: &Weak<SharedFile>| std::ptr::eq(file.as_ptr(), gone);
        if files.get(&gone.inode).is_some_and(is_it) {
            files.remove(&gone.inode);
        }
    }
}

impl LockLossHandler for SharedFiles {
    fn fail_open_file(&self, inode: InodeId, why: Error) -> BoxFuture<'static> {
        let file = self.get(inode);
        Box::pin(async move {
            if let Some(file) = file {
                file.give_up(why).await;
            }
        })
    }
}

impl Drop for SharedFile {
    fn drop(&mut self) {
        self.budget.change(self.state().counted, 0);
        self.table.remove(self);
    }
}
