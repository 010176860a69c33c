//! The table of a connection's open files. Callers that open an inode as the same user share one file.

use super::SharedFile;
use crate::context::RequestContext;
use crate::context::locks::LockLossHandler;
use crate::file::reader::Reader;
use crate::transport::SyncFuture;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{Caller, View};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;
use tokio::task::JoinSet;

/// The files that are open, and a count of write-back losses.
#[derive(Default)]
pub(crate) struct SharedFiles {
    files: Mutex<HashMap<InodeId, Vec<Entry>>>,
    losses: AtomicU64,
}

/// An open file. Dropping a file locks the table, so an upgraded reference must not be dropped under that lock.
struct Entry {
    file: Weak<SharedFile>,
    /// Whether other opens may share the file. A [`File`](crate::File) has one of its own.
    is_shared: bool,
    act_as: Option<Arc<Caller>>,
    view: View,
    incarnation: Option<u16>,
}

impl Entry {
    fn new(file: &Arc<SharedFile>, is_shared: bool) -> Entry {
        Entry {
            file: Arc::downgrade(file),
            is_shared,
            act_as: file.context.act_as.clone(),
            view: file.context.view(),
            incarnation: file.context.incarnation,
        }
    }

    fn is(&self, file: &SharedFile) -> bool {
        std::ptr::eq(self.file.as_ptr(), file)
    }

    /// Returns the file if opens with `context` share it.
    fn shared_with(&self, context: &RequestContext) -> Option<Arc<SharedFile>> {
        let fits = self.is_shared && self.act_as == context.act_as && self.view == context.view();
        let is_current = self.incarnation == Some(context.shared.meta.incarnation());
        (fits && is_current).then(|| self.file.upgrade())?
    }
}

fn files_of<'a>(entries: impl Iterator<Item = &'a Entry>) -> Vec<Arc<SharedFile>> {
    entries.filter_map(|entry| entry.file.upgrade()).collect()
}

impl SharedFiles {
    fn lock(&self) -> MutexGuard<'_, HashMap<InodeId, Vec<Entry>>> {
        self.files.lock().expect("no holder of this lock panics")
    }

    /// Returns whether no file is open.
    pub(crate) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Returns all open files outside snapshots.
    pub(crate) fn live(&self) -> Vec<Arc<SharedFile>> {
        let files = self.lock();
        let entries = files.values().flatten();
        files_of(entries.filter(|entry| entry.view == View::Live))
    }

    /// Returns the shared file of an inode for the user and view of `context`, if it is open.
    pub(crate) fn get(&self, context: &RequestContext, inode: InodeId) -> Option<Arc<SharedFile>> {
        let files = self.lock();
        let mut entries = files.get(&inode)?.iter();
        entries.find_map(|entry| entry.shared_with(context))
    }

    /// Like [`SharedFiles::get`] for a file whose data version was just fetched, and opens the file with `open` if necessary.
    pub(crate) fn get_or_open(
        self: &Arc<Self>,
        context: &RequestContext,
        inode: InodeId,
        version: Version,
        open: impl FnOnce() -> Result<Reader>,
    ) -> Result<Arc<SharedFile>> {
        let mut files = self.lock();
        let mut entries = files.get(&inode).into_iter().flatten();
        if let Some(file) = entries.find_map(|entry| entry.shared_with(context)) {
            file.reader.forget_others(version);
            return Ok(file);
        }
        let file = SharedFile::from_reader(open()?, Arc::clone(self), true);
        let entry = Entry::new(&file, true);
        files.entry(inode).or_default().push(entry);
        Ok(file)
    }

    /// Opens a file that no other open shares.
    pub(crate) fn open_private(self: &Arc<Self>, reader: Reader) -> Arc<SharedFile> {
        let file = SharedFile::from_reader(reader, Arc::clone(self), false);
        let entry = Entry::new(&file, false);
        self.lock().entry(file.inode).or_default().push(entry);
        file
    }

    /// Returns the shared files through which other users have the same inode open.
    pub(super) fn siblings(&self, of: &SharedFile) -> Vec<Arc<SharedFile>> {
        if !of.is_shared || of.context.snapshot_view.is_some() {
            return Vec::new();
        }
        let files = self.lock();
        let entries = files.get(&of.inode).into_iter().flatten();
        files_of(entries.filter(|entry| {
            entry.is_shared && entry.view == View::Live && entry.act_as != of.context.act_as
        }))
    }

    /// Syncs all shared files concurrently, and returns those that failed or timed out.
    #[inline(never)]
    pub(crate) fn sync_all(&self, timeout: Duration) -> SyncFuture<'_, Vec<(InodeId, Error)>> {
        Box::pin(async move {
            let mut syncing = JoinSet::new();
            for file in self.live().into_iter().filter(|file| file.is_shared) {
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
        })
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
        if let Some(entries) = files.get_mut(&gone.inode) {
            entries.retain(|entry| !entry.is(gone));
            if entries.is_empty() {
                files.remove(&gone.inode);
            }
        }
    }
}

impl LockLossHandler for SharedFiles {
    fn fail_open_file(&self, inode: InodeId, why: Error) -> BoxFuture<'static, ()> {
        let mut files = {
            let files = self.lock();
            let entries = files.get(&inode).into_iter().flatten();
            files_of(entries.filter(|entry| entry.view == View::Live))
        };
        // A private file that never took a lock has relied on none.
        files.retain(|file| file.is_shared || file.state().has_locked);
        Box::pin(async move {
            for file in files {
                file.give_up(why.clone()).await;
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
