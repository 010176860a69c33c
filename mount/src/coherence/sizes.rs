//! Keeps the kernel from showing the zeros with which it pads a page.
//!
//! The kernel fills the rest of a short read with zeros, and shows a page up to its own size of the file. The rule is:
//! **while a padded page is cached, the kernel's size does not exceed the end of its data.**
//!
//! - A short read is answered only once the kernel's size is low enough. The kernel would lower the size by itself,
//!   but not if a write or an invalidation has overtaken the read (`fuse_read_update_size` in fs/fuse/file.c).
//! - The size is raised only after the pages were invalidated.
//! - Another client's change of size is not left to a program's own `getattr`. The kernel may ignore that reply, or
//!   zero the last page for it when the file has long grown again (`fuse_change_attributes_i` in fs/fuse/inode.c).

use crate::coherence::inodes::PageState;
use crate::coherence::invalidator::briefly;
use crate::coherence::page_invalidator::page_len;
use crate::coherence::resizes::Resize;
use crate::fs::data::BytesRead;
use crate::fs::open::OpenFile;
use crate::fuse::errno::FsResult;
use crate::state::MountState;
use fuser::Errno;
use quarry_client::SharedFile;
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::task;
use quarry_common::wire::meta::Attr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The time within which a growth that was sent takes effect. A notification may wait longer, for a locked page.
const GROWTH_DELAY: Duration = Duration::from_millis(50);

/// The pause before another attempt to change a size.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// The attempts to lower the size for a read of one page, and for readahead, which the kernel repeats page by page.
const ATTEMPTS_MAX: [u32; 2] = [40, 3];

/// The limit on the time of those attempts, each of which can run into a timeout.
const ATTEMPTS_TIMEOUT: Duration = Duration::from_secs(5);

/// The attempts to lower the size after an invalidation.
const REFRESH_ATTEMPTS_MAX: u32 = 20;

/// The result of lowering the kernel's size of a file to the current one.
enum Shrink {
    /// The kernel's size is at most this current one, while the limit is held.
    Done(u64, Option<Resize>),
    /// The file is longer than the caller assumed.
    Outdated,
    /// The kernel has kept its size, as it does during a local call that changes it.
    Ignored,
    /// The mount cannot probe the size.
    Unavailable,
}

impl MountState {
    /// A size that the kernel's size of a file does not exceed.
    pub fn size_bound(&self, inode: InodeId) -> u64 {
        // In this order, because a growth raises the recorded bound before it ends.
        let growth = self.resizes.largest_growth(inode);
        growth.max(self.inodes.size_bound(inode))
    }

    /// Whether another client has changed a file, or this mount cannot know.
    pub fn may_be_shared(&self, inode: InodeId) -> bool {
        !self.uses_invalidations || self.inodes.is_shared(inode)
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

    /// Lowers the kernel's size of a file to the current one, if that is at most `at_most`.
    async fn shrink(&self, file: &Arc<SharedFile>, at_most: u64) -> Result<Shrink> {
        let inode = file.inode();
        // Files share turns, so an outage is waited for first.
        file.attr_placed().await?;
        let _turn = self.probes.turn(inode).lock().await;
        let bound = self.size_bound(inode);
        let size = file.attr_placed().await?.size;
        if size > at_most {
            return Ok(Shrink::Outdated);
        }
        self.inodes.raise_size_bound(inode, size.min(bound));
        if size >= bound {
            return Ok(Shrink::Done(size, None));
        }
        let (limit, begun) = (self.resizes.limit(inode, size), Instant::now());
        while self.resizes.is_growing_past(inode, size) && begun.elapsed() < GROWTH_DELAY {
            sleep(RETRY_INTERVAL).await;
        }
        // The kernel clears the rest of the last page in place, even while a reader or a pipe holds it.
        briefly(self.page_invalidator.invalidate_unless_read(inode, size)).await;
        Ok(match self.probe_size(file.clone(), size).await {
            Ok(true) => Shrink::Done(size, Some(limit)),
            Ok(false) => Shrink::Ignored,
            Err(error) => {
                tracing::debug!("cannot probe the cached size of inode {inode}: {error}");
                Shrink::Unavailable
            }
        })
    }

    /// Like [`MountState::shrink`], with several attempts. Returns the current size, which is zero if the mount cannot
    /// probe, or `None` if a later attempt may succeed.
    pub async fn shrink_to_current(&self, file: &Arc<SharedFile>) -> Option<u64> {
        for _ in 0..REFRESH_ATTEMPTS_MAX {
            match self.shrink(file, u64::MAX).await {
                // A local truncation may be waiting for the other client, which waits for this.
                Ok(Shrink::Ignored) if self.busy_dirs.contains(file.inode()) => break,
                Ok(Shrink::Ignored) => sleep(RETRY_INTERVAL).await,
                Ok(Shrink::Done(size, _)) => return Some(size),
                other => return other.ok().map(|_| 0),
            }
        }
        None
    }

    /// Corrects the kernel's size once appends are committed, if they did not land where it assumed.
    pub async fn after_sync(&self, file: &SharedFile) {
        if self.uses_invalidations
            && let Ok(attr) = file.attr_placed().await
            && (self.inodes.is_shared(attr.inode) || attr.size != self.size_bound(attr.inode))
            && !self.can_refresh_at_open(attr.inode)
        {
            self.now_or_later(attr.inode, self.revalidate_fully(&attr))
                .await;
        }
    }

    /// Reads for the page cache. Keep the limit until the reply is sent.
    pub async fn read_pages(
        &self,
        open: &OpenFile,
        offset: u64,
        len: u32,
    ) -> FsResult<(BytesRead, Option<Resize>)> {
        let (inode, mut attempts) = (open.file.inode(), 0);
        let is_first = self.inodes.record_read(inode);
        self.wait_for_stream(&open.file).await?;
        let attempts_max = ATTEMPTS_MAX[usize::from(u64::from(len) > page_len())];
        let mut spent = Duration::ZERO;
        let found = loop {
            let found = self.read(open, offset, len).await?;
            let found_len: u64 = found.0.iter().map(|piece| piece.len() as u64).sum();
            let end = offset + found_len;
            if !end.is_multiple_of(page_len()) {
                // A concurrent write sees this record, or else this read sees the write's bound.
                self.inodes.record_padding(inode, end);
            }
            if found_len == u64::from(len) || self.size_bound(inode) <= end {
                break (found, None);
            }
            let begun = Instant::now();
            match Box::pin(self.shrink(&open.file, end)).await? {
                Shrink::Done(_, limit) => break (found, limit),
                // The short read itself must lower the size, so nothing may be invalidated.
                Shrink::Unavailable => return Ok((found, None)),
                Shrink::Outdated => {}
                // A local truncation sets the size when it returns.
                Shrink::Ignored if self.busy_dirs.contains(inode) => {
                    self.busy_dirs.until(inode, false).await;
                }
                // A write that extends the file is waiting for these pages.
                Shrink::Ignored if attempts == attempts_max || spent > ATTEMPTS_TIMEOUT => {
                    return Err(Errno::EINTR.into());
                }
                Shrink::Ignored => {
                    attempts += 1;
                    spent += begun.elapsed();
                    sleep(RETRY_INTERVAL * attempts).await;
                }
            }
        };
        if is_first {
            self.handle_first_read(inode).await;
        }
        self.note_read(open).await;
        Ok(found)
    }

    /// Invalidates the pages before the reply to an append, which makes the kernel raise its size to `end`. That is
    /// too far if another client has just truncated the file.
    pub async fn after_append(&self, file: &Arc<SharedFile>, end: u64) {
        let inode = file.inode();
        self.inodes.raise_size_bound(inode, end);
        if !self.inodes.was_read(inode) {
            return self.invalidate_stale_pages(inode).await;
        }
        self.inodes.set_page_state(inode, PageState::Mixed);
        let growth = self.resizes.growth(inode, end);
        let pages = self.page_invalidator.clone();
        // If others append too, `end` may lie within their records. The true end must then reach the kernel first.
        if self.may_be_shared(inode)
            && let Ok(attr) = self.attr_of(file).await
        {
            briefly(self.refresh_pages(&attr)).await;
        } else {
            briefly(pages.invalidate_all(inode)).await;
        }
        if !growth.try_send() {
            self.inodes.set_page_state(inode, PageState::Mixed);
            briefly(pages.invalidate_all(inode)).await;
        }
        task::spawn(async move {
            sleep(GROWTH_DELAY).await;
            let is_cancelled = growth.is_cancelled();
            drop(growth);
            if is_cancelled {
                pages.invalidate_all(inode).await;
            }
        });
    }

    /// Repeats a growth that the reply to a local truncation has undone, because another client has extended the file since.
    pub fn after_truncation(&self, inode: InodeId, size: u64) {
        if self.inodes.is_shared(inode) {
            self.refresh_later(inode);
        }
        self.after_replies(move |state| async move {
            if state.inodes.is_shared(inode) && state.size_bound(inode) > size {
                state.invalidate_stale_pages(inode).await;
                state.refresh_later(inode);
            }
        });
    }
}
