//! Turns reads, syncs and the end of a stream into events of their files.
//!
//! With an invalidation stream, the kernel's automatic invalidation is off: it would discard a whole file on every new size
//! or mtime, even after this machine's own writes.

use super::calls::{FileCall, FileHost};
use super::files::CachedFile;
use crate::coherence::deadlines;
use crate::coherence::file::ranges::ALL;
use crate::coherence::file::{Need, PageState};
use crate::fs::data::BytesRead;
use crate::fs::open::OpenFile;
use crate::fuse::errno::FsResult;
use crate::state::MountState;
use fuser::{Errno, Generation};
use quarry_client::SharedFile;
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::task;
use quarry_common::wire::meta::{Attr, FileKind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout_at};

impl MountState {
    /// The generation number of an inode. That of a regular file changes with each restore of the
    /// metadata. The kernel then fails its old inode and NFS handles, so that an old descriptor or
    /// mapping shares no pages with a new one.
    pub fn generation(&self, attr: &Attr) -> Generation {
        Generation(match attr.kind {
            FileKind::File => self.client.incarnation().into(),
            _ => 0,
        })
    }

    /// Whether another client has changed a file, or this mount cannot know.
    pub fn may_be_shared(&self, inode: InodeId) -> bool {
        !self.uses_invalidations || self.inodes.file(inode, |state| state.is_shared)
    }

    /// The attributes of an open file. If others change it too, this waits for its appends even through an outage: an
    /// estimated size could end within another client's record.
    pub async fn attr_of(&self, file: &Arc<SharedFile>) -> Result<Attr> {
        if file.is_appending() && self.may_be_shared(file.inode()) {
            // The writer receives the error.
            file.sync().await.ok();
            return file.attr_placed().await;
        }
        file.attr().await
    }

    /// Invalidates a file's pages unless they match `attr`, which is about to be sent to the kernel.
    pub async fn revalidate_pages(&self, attr: &Attr) {
        self.restart
            .unless_paused(self.kernel.revalidate(attr, Need::Acknowledgement))
            .await;
    }

    /// Corrects the kernel's size once appends are committed, if they did not land where it assumed.
    pub async fn after_sync(&self, file: &SharedFile) {
        if self.uses_invalidations
            && let Ok(attr) = file.attr_placed().await
            && (self.inodes.file(attr.inode, |state| state.is_shared)
                || attr.size != self.inodes.file(attr.inode, |state| state.size_bound()))
            && !self.can_refresh_at_open(attr.inode)
        {
            self.revalidate_pages(&attr).await;
        }
    }

    /// Reads for the page cache. Keep the call until the reply is sent.
    pub async fn read_pages(
        &self,
        open: &OpenFile,
        offset: u64,
        len: u32,
    ) -> FsResult<(BytesRead, FileCall<CachedFile>)> {
        let inode = open.file.inode();
        let is_first = !self.inodes.file(inode, |state| state.was_read);
        let attempt = |is_retry| async move {
            self.wait_for_stream(&open.file).await?;
            if is_retry {
                // This waits out an outage, and replaces cached extents that have become stale.
                Box::pin(self.file_to_read(open).attr_placed()).await?;
            }
            let found = self.read(open, offset, len).await?;
            let found_len: u64 = found.0.iter().map(|piece| piece.len() as u64).sum();
            let end = offset + found_len;
            FsResult::Ok(((found, end), end))
        };
        let call = self.kernel.file(inode).begin();
        let range = offset..offset + u64::from(len);
        let (found, end) = call
            .read(range.clone(), attempt)
            .await?
            .ok_or(Errno::EINTR)?;
        // Without a probe, a short read itself must lower the size. An invalidation of the attributes would prevent that.
        if end == range.end || self.inodes.file(inode, |state| state.size_bound()) <= end {
            if is_first {
                self.handle_first_read(inode).await;
            }
            self.note_read(open).await;
        }
        Ok((found, call))
    }

    /// Whether the changes of a file are not reported, although the mount relies on that.
    fn lacks_stream(&self, inode: InodeId) -> bool {
        let cached = self.client.metadata_cache_of(inode);
        self.uses_invalidations && cached.stream_id(Instant::now()).is_none()
    }

    /// Drops the pages of the open files whose stream has ended. The kernel would use them without a request.
    pub async fn drop_unleased_pages(&self) {
        let mut dropping = Vec::new();
        for inode in self.readable.all() {
            if self.lacks_stream(inode) && self.inodes.file(inode, |state| state.may_have_pages()) {
                dropping.push(task::spawn(self.kernel.file(inode).invalidate(ALL)));
            }
        }
        // A dirty page may wait for the cluster, which must not delay the next stream.
        let deadline = tokio::time::Instant::now() + deadlines::ACKNOWLEDGEMENT;
        for task in dropping {
            timeout_at(deadline, task).await.ok();
        }
    }

    /// Holds back a read for the page cache until the file's changes are reported again. If the leader answers but keeps no
    /// stream open, the read goes on, and the file is polled.
    async fn wait_for_stream(&self, file: &SharedFile) -> Result<()> {
        let mut waited = Duration::ZERO;
        while waited < deadlines::NEW_STREAM && self.lacks_stream(file.inode()) {
            sleep(deadlines::HOUSEKEEPING).await;
            waited += deadlines::HOUSEKEEPING;
            Box::pin(file.attr_placed()).await?;
        }
        Ok(())
    }

    /// Invalidates the pages of a file whose contents may have changed under them.
    pub async fn invalidate_stale_pages(&self, inode: InodeId) {
        if self.inodes.pages(inode) != PageState::None {
            self.inodes.file(inode, |state| state.mark_stale());
            self.invalidate_pages(inode).await;
        }
    }

    /// Invalidates all pages of a file, unless the kernel does that by itself (`FUSE_AUTO_INVAL_DATA`).
    pub async fn invalidate_pages(&self, inode: InodeId) {
        if self.uses_invalidations {
            self.restart
                .unless_paused(self.kernel.file(inode).invalidate(ALL))
                .await;
        }
    }
}
