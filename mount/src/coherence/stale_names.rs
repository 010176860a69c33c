//! Repairs stale dentries that the kernel still has, because their invalidation is late or the mount got none.

use crate::coherence::invalidator::INVALIDATE_TIMEOUT;
use crate::fuse::errno::FsResult;
use crate::state::MountState;
use quarry_common::error::Code;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::task;
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Mutex;

/// A retry that finds no file never reaches `open`, so old entries must be dropped.
const RETRIES_MAX: usize = 1_024;

/// The threads whose last open got `ESTALE`. The kernel then looks the whole path up again and retries, but only once.
#[derive(Debug, Default)]
pub struct OpenRetries(Mutex<VecDeque<u32>>);

impl OpenRetries {
    /// Starts an open, and returns whether the kernel would retry it. Threads of outer pid namespaces all have id 0.
    pub fn begin(&self, thread: u32) -> bool {
        let mut threads = lock(&self.0);
        let index = threads.iter().position(|known| *known == thread);
        index.and_then(|index| threads.remove(index)).is_none() && thread != 0
    }

    /// Records the result of an open.
    pub fn end<T>(&self, thread: u32, result: FsResult<T>) -> FsResult<T> {
        if result.as_ref().is_err_and(|error| error.is_stale()) {
            let mut threads = lock(&self.0);
            threads.truncate(RETRIES_MAX - 1);
            threads.push_front(thread);
        }
        result
    }
}

impl MountState {
    /// Removes the dentry that a directory had in `parent`, before a lookup reports the directory elsewhere.
    ///
    /// A directory can have only one dentry. The kernel moves it by itself, but fails with `ESTALE` while any rename
    /// between directories is in progress, including the one that makes the lookup (`__d_unalias` in fs/dcache.c).
    pub async fn remove_old_dentry(&self, parent: InodeId, name: Box<[u8]>) {
        // Removing the dentry of a new entry with that name would detach the mounts below it.
        let is_unused = match self.client.lookup(parent, &name).await {
            Ok(new) => !self.inodes.contains(new.inode),
            Err(error) => matches!(error.code, Code::NotFound | Code::Stale),
        };
        if is_unused
            && !self.busy_dirs.contains(parent)
            && let Some(notifier) = self.notifier.get().cloned()
        {
            let parent = self.inodes.number(parent);
            let removal = task::spawn_blocking(move || {
                notifier.inval_entry(parent, OsStr::from_bytes(&name))
            });
            // If the caller has locked `parent`, the removal runs before the kernel retries the call.
            let _either = tokio::time::timeout(INVALIDATE_TIMEOUT, removal).await;
        }
    }
}
