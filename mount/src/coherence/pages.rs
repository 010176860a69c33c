//! The kernel's pages of files.
//!
//! Where the metaserver tells of changes, the kernel drops pages only when it is told to: it would drop all of a file each time
//! that it hears of a new time or length, also after this machine's own writes. So they are dropped here,
//!
//! - when another machine has changed a file that is open;
//! - before the kernel is told attributes of other contents than those of its pages: what was the end of the file when its last
//!   page was read would show zeros in place of what follows now;
//! - at an open, where the contents are others than before;
//! - when bytes were written past them, or they were dropped while bytes that were written into them were on their way;
//! - and while nobody tells of changes, when a look at the file shows some.
//!
//! That an open file has grown the kernel is told right after its pages were dropped, and not by an answer (fs/fuse/inode.c of Linux
//! 7.2, `fuse_change_attributes_i`). It ignores an answer that the next change overtakes, and whoever asked reads up to the old end.
//! And whoever gets a new length clears the last page beyond it, as soon as that is not locked: by then the file may be longer still.

use crate::coherence::inodes::{ContentVersion, PageState};
use crate::coherence::invalidator::PAGES_TIMEOUT;
use crate::coherence::page_invalidator::{ALL, PAGE_LEN};
use crate::state::MountState;
use quarry_common::error::Code;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Attr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How often open files are looked at while nobody tells of changes.
const POLL_INTERVAL: Duration = Duration::from_millis(900);

/// A look at one of them takes no longer.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// An answer is with the kernel after this, mostly.
const REPLY_DELAY: Duration = Duration::from_millis(1);

impl MountState {
    /// What the contents of a file are.
    pub fn contents(&self, attr: &Attr) -> ContentVersion {
        ContentVersion {
            version: attr.data_version,
            losses: self.client.losses(),
        }
    }

    /// Drops the pages of a file that may be of other contents than these attributes, which the kernel is to be told next. (It
    /// does not believe them then if it has asked already, since they may be older than the order to drop: it asks again.)
    pub async fn revalidate_pages(&self, attr: &Attr) {
        if self.invalidator.get().is_none() {
            return;
        }
        let (inode, contents) = (attr.inode, self.contents(attr));
        let fits = match self.inodes.pages(inode) {
            PageState::None => self.inodes.has_seen_only(inode, contents.version),
            pages => pages == PageState::Of(contents),
        };
        if !fits {
            // If somebody reads them for long they are dropped after that, and the next look at the file does the rest.
            timeout(PAGES_TIMEOUT, self.refresh_pages(attr)).await.ok();
        }
    }

    /// Drops the pages of a file, after those that are being read, and makes it as long as these attributes say: what is read
    /// from then on is not older than they. False if the kernel does not take it.
    pub async fn refresh_pages(&self, attr: &Attr) -> bool {
        let (inode, contents) = (attr.inode, self.contents(attr));
        if !self
            .page_invalidator
            .invalidate_pages(inode, ALL, true)
            .await
        {
            return false;
        }
        let is_truncated = || {
            let known = self.client.known();
            let now = known.attr(inode, Instant::now());
            now.is_some_and(|now| now.data_version > attr.data_version && now.size < attr.size)
        };
        while !is_truncated() && !self.page_invalidator.try_grow(inode, attr.size).await {
            sleep(REPLY_DELAY).await;
        }
        if is_truncated() {
            // Its new last page may have been read meanwhile, and would seem to go on with zeros.
            self.inodes.set_page_state(inode, PageState::Mixed);
            return self
                .page_invalidator
                .invalidate_pages(inode, ALL, true)
                .await;
        }
        self.inodes.set_page_state(inode, PageState::Of(contents));
        true
    }

    /// Drops the pages of a file, which may be older than its contents by now.
    pub async fn invalidate_stale_pages(&self, inode: InodeId) {
        if self.inodes.pages(inode) != PageState::None {
            self.inodes.set_page_state(inode, PageState::Mixed);
            self.invalidate_pages(inode).await;
        }
    }

    /// Drops the pages of a file; false if somebody uses them for long, and they are dropped later.
    pub async fn invalidate_pages(&self, inode: InodeId) -> bool {
        if self.invalidator.get().is_none() {
            // The kernel does so by itself.
            return true;
        }
        let dropping = self.page_invalidator.invalidate_pages(inode, ALL, true);
        timeout(PAGES_TIMEOUT, dropping).await.unwrap_or(false)
    }

    /// Bytes were written past the kernel's pages. Those that somebody reads meanwhile it drops only if the writer waits for it, not if that
    /// is told later (libaio, io_uring): the next reader would find what was there before.
    pub async fn after_direct_write(&self, inode: InodeId, offset: u64, len: u32) {
        let range = offset..offset + u64::from(len);
        // If somebody reads them for long it is done after that.
        let dropping = self.page_invalidator.invalidate_pages(inode, range, false);
        timeout(PAGES_TIMEOUT, dropping).await.ok();
    }

    /// Bytes were written through the kernel's pages. If those were dropped while the write was on its way, somebody may have read them again
    /// before it came here, and has them as they were.
    pub async fn after_buffered_write(
        &self,
        inode: InodeId,
        offset: u64,
        len: u32,
        came_at: Instant,
    ) {
        if !self.inodes.invalidation_raced(inode, came_at) {
            return;
        }
        let end = offset + u64::from(len);
        let whole = offset.next_multiple_of(PAGE_LEN)..end - end % PAGE_LEN;
        let mut parts = [offset..end, end..end];
        if !whole.is_empty() {
            parts = [offset..whole.start, whole.end..end];
            let dropping = self.page_invalidator.invalidate_pages(inode, whole, false);
            timeout(PAGES_TIMEOUT, dropping).await.ok();
        }
        let page_invalidator = self.page_invalidator.clone();
        tokio::spawn(async move {
            // A page that is written in part may be locked until the write is answered.
            sleep(REPLY_DELAY).await;
            for part in parts.into_iter().filter(|part| !part.is_empty()) {
                page_invalidator.invalidate_pages(inode, part, false).await;
            }
        });
    }
}

/// Looks at open files as long as nobody tells of changes, and once when somebody does again.
pub async fn poll_open_files(state: Arc<MountState>) {
    let mut polled_under = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let watch = state.client.known().watch(Instant::now());
        if watch.is_some() && watch == polled_under {
            continue;
        }
        let mut all_seen = true;
        for open in state.files.all() {
            if open.in_snapshot || state.inodes.pages(open.file.inode()) == PageState::None {
                continue;
            }
            match timeout(POLL_TIMEOUT, open.file.attr()).await {
                // Of libaio and io_uring the kernel ends reads past its pages at the length that it has, without asking.
                Ok(Ok(attr)) if !state.uses_invalidations => {
                    all_seen &= state.page_invalidator.try_grow(attr.inode, attr.size).await
                }
                Ok(Ok(attr)) => state.revalidate_pages(&attr).await,
                // It can not be read any more.
                Ok(Err(_)) if open.file.check().is_err() => {}
                Ok(Err(error)) if error.code == Code::Stale => {}
                // Nobody would tell of what changed before.
                Ok(Err(_)) | Err(_) => all_seen = false,
            }
        }
        polled_under = watch.filter(|_| all_seen);
    }
}
