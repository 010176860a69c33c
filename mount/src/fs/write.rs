//! Handles write requests.
//!
//! With libaio or io_uring, the kernel queues all pieces of a long direct write at once. If a piece of an extending write
//! fails, it then truncates the file to its cached size (`fuse_direct_IO` in fs/fuse/file.c).

use super::open::OpenFile;
use crate::coherence::call::Verdict;
use crate::coherence::driver::calls::{FileCall, FileHost};
use crate::coherence::driver::files::CachedFile;
use crate::coherence::file::{Event, Need, WritePath, WriteRequest};
use crate::fuse::errno::FsResult;
use crate::permissions::requester::Requester;
use crate::restart::entry::Risk;
use crate::state::MountState;
use bytes::Bytes;
use fuser::{Errno, FileHandle, RequestId};
use quarry_common::sync::lock;
use quarry_common::wire::meta::Attr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A write request.
pub struct Write {
    pub id: RequestId,
    pub requester: Requester,
    pub path: WritePath,
    pub offset: u64,
    pub bytes: Bytes,
    /// The current flags of the descriptor, which fcntl(2) can change.
    pub open_flags: i32,
}

impl Write {
    /// Pages of a mapping keep their offset, whichever handle the kernel writes them through.
    fn is_append(&self) -> bool {
        self.open_flags & libc::O_APPEND != 0 && self.path != WritePath::Mapped
    }

    fn range(&self) -> Range<u64> {
        self.offset..self.offset + self.bytes.len() as u64
    }
}

impl OpenFile {
    /// Checks that a change at an offset does not build on appends that are lost. It would leave zeros in their place.
    pub async fn check_earlier_appends(&self) -> FsResult<()> {
        if self.file.is_appending() {
            Box::pin(self.file.sync()).await?;
        }
        Ok(self.file.check_appended(&self.losses_at_write)?)
    }
}

impl MountState {
    /// Stores a write. Keep the call until the reply is sent.
    pub async fn write(&self, open: Arc<OpenFile>, write: Write) -> FsResult<FileCall<CachedFile>> {
        if write.path == WritePath::Direct && write.is_append() {
            let number = self.inodes.number(open.file.inode());
            self.pending
                .wait_for_earlier_writes(write.id, number, self.closes.queue.get())
                .await;
        }
        let result = self.write_in_order(&open, &write).await;
        if write.path == WritePath::Direct {
            let mut failed = lock(&open.failed_write);
            if result.is_err() {
                *failed = Some(write.offset);
            } else {
                // Another piece of the failed write would not cover that offset.
                failed.take_if(|offset| write.range().contains(offset));
            }
        }
        result
    }

    async fn write_in_order(
        &self,
        open: &Arc<OpenFile>,
        write: &Write,
    ) -> FsResult<FileCall<CachedFile>> {
        let inode = open.file.inode();
        let request = WriteRequest {
            path: write.path,
            offset: write.offset,
            data: &write.bytes,
            is_append: write.is_append(),
            may_be_mapped: self.may_zero_last_page(inode),
        };
        let call = self.kernel.file(inode).begin();
        match call.ask(|call| Event::WriteBegun(call, request)).await {
            Verdict::Refuse => return Err(Errno::EINTR.into()),
            Verdict::ProceedWith(ranges) => {
                for range in ranges {
                    self.store(open, write, range).await?;
                }
            }
            _ => self.store(open, write, write.range()).await?,
        }
        let stored = call.ask(Event::WriteStored);
        if write.path == WritePath::Direct && self.may_hide_dirty_pages(inode) {
            // The next process would let those pages undo the write.
            stored.await;
        } else {
            self.restart.unless_paused(stored).await;
        }
        if self.restart.is_draining() {
            // This keeps the pause of a takeover short.
            open.file.sync().await?;
        }
        // The kernel syncs buffered `O_DSYNC` writes itself, but not asynchronous direct writes or appends.
        if write.path == WritePath::Direct && write.open_flags & libc::O_DSYNC != 0 {
            self.fsync(write.requester.uid, open.clone()).await?;
        }
        Ok(call)
    }

    /// Passes a part of a write to the client.
    async fn store(&self, open: &Arc<OpenFile>, write: &Write, part: Range<u64>) -> FsResult<()> {
        let inode = open.file.inode();
        let mut bytes = write
            .bytes
            .slice((part.start - write.offset) as usize..(part.end - write.offset) as usize);
        if let Some(cache) = &self.writeback {
            open.file.check()?;
            let uid = match write.path {
                WritePath::Mapped => open.opener,
                _ => write.requester.uid,
            };
            let offset = (!write.is_append()).then_some(part.start);
            let author = self.permissions.author(uid);
            if cache.write_by(author, inode, offset, &bytes).await? {
                return Ok(());
            }
        }
        // Clear set-id bits first, so that a caller killed in between has changed no data. Through
        // an overlay, the kernel decides by the credentials of the overlay's mounter.
        if write.requester.loses_set_id
            || write.path != WritePath::Mapped && self.permissions.only_kernel_checks()
        {
            self.clear_set_id_for_write(write.requester, inode).await?;
        }
        if write.is_append() {
            self.append(open, write.path, bytes).await?;
        } else {
            if write.path != WritePath::Mapped {
                open.check_earlier_appends().await?;
            } else if self.may_be_shared(inode) {
                // A dirty page must not bring back what another client has truncated.
                let size = Box::pin(open.file.attr()).await?.size;
                bytes.truncate(size.saturating_sub(part.start) as usize);
            }
            open.file.write_at(part.start, bytes).await?;
        }
        self.mark_risk(open, Risk::Writes);
        if (self.writeback.as_ref()).is_some_and(|cache| cache.is_near_quota(inode, part.end)) {
            Box::pin(self.sync(open.clone())).await?;
        }
        Ok(())
    }

    async fn append(&self, open: &OpenFile, path: WritePath, bytes: Bytes) -> FsResult<()> {
        let inode = open.file.inode();
        self.inodes.file(inode, |state| state.mark_stale());
        (open.file.append_unless_lost(bytes, &open.losses_at_write)).await?;
        open.has_appended.store(true, Ordering::Relaxed);
        // The reply raises the kernel's size by the append's length. If others append too, that may end within their
        // records, so the true end must reach the kernel first. That would wait for the page that a buffered write keeps locked.
        if path == WritePath::Direct
            && self.inodes.file(inode, |state| state.was_read)
            && self.may_be_shared(inode)
            && let Ok(attr) = Box::pin(self.attr_of(&open.file)).await
        {
            self.restart
                .unless_paused(self.kernel.revalidate(&attr, Need::Growth))
                .await;
        }
        Ok(())
    }

    /// Records a direct write that has failed in the previous process, or with its crash.
    pub fn inherit_failed_write(&self, handle: FileHandle, offset: u64) {
        if let Ok(open) = self.files.get(handle) {
            *lock(&open.failed_write) = Some(offset);
            // No stream has reported the changes between the two processes.
            self.inodes
                .file(open.file.inode(), |state| state.is_shared = true);
        }
    }

    /// Keeps the kernel's truncation after a failed write from cutting off the data of other clients. The request looks
    /// like the program's own `ftruncate`. Returns the attributes if there is nothing to remove.
    ///
    /// # Errors
    /// `EIO`, which the kernel ignores, if the truncation could remove another client's data.
    pub async fn check_rollback(&self, open: &OpenFile, size: u64) -> FsResult<Option<Attr>> {
        if lock(&open.failed_write).take().is_none() {
            return Ok(None);
        }
        let inode = open.file.inode();
        let size_bound = self.inodes.file(inode, |state| state.size_bound());
        if size > size_bound {
            return Ok(None);
        }
        let attr = open.file.attr().await?;
        if attr.size == size {
            return Ok(Some(attr));
        }
        // The invalidation for another client's first change may not have arrived yet.
        if self.may_be_shared(inode) || attr.size > size_bound {
            return Err(Errno::EIO.into());
        }
        Ok(None)
    }
}
