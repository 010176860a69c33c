//! Decides when to invalidate a file's page cache.
//!
//! With an invalidation stream, the kernel's automatic invalidation is off: it would discard a
//! whole file on every new size or mtime, even after this machine's own writes. The mount
//! invalidates pages instead:
//!
//! - when another machine changes an open file;
//! - before it reports attributes of other contents than the cached ones, because the cached last
//!   page would show zeros past the old end of the file;
//! - at `open`, if the contents have changed;
//! - after a write that bypassed the page cache, or that raced with an invalidation;
//! - when the stream ends, and when polling finds a change without it.
//!
//! The kernel's size of an open file changes right after such an invalidation ([`super::sizes`]).

use crate::coherence::inodes::{ContentVersion, Padding, PageState};
use crate::coherence::invalidator::{INVALIDATE_TIMEOUT, briefly};
use crate::coherence::page_invalidator::locked_part;
use crate::coherence::sizes::RETRY_INTERVAL;
use crate::state::MountState;
use fuser::Generation;
use quarry_client::SharedFile;
use quarry_common::error::{Code, Result};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::wire::meta::{Attr, FileKind};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout, timeout_at};

/// How often open files are polled while there is no invalidation stream.
const POLL_INTERVAL: Duration = Duration::from_millis(900);

/// How soon a new stream is noticed. It covers an open file only once that was polled.
const STREAM_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The number of those intervals for which a read waits. It exceeds the longest pause before a new stream.
const STREAM_CHECKS_MAX: u32 = 15;

/// The timeout for polling one file.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest wait to invalidate a padded page for a write. If the kernel has evicted that page, the write has locked
/// a new one.
const PADDING_TIMEOUT: Duration = Duration::from_millis(30);

impl MountState {
    /// The content version that these attributes describe.
    pub fn contents(&self, attr: &Attr) -> ContentVersion {
        ContentVersion {
            version: attr.data_version,
            losses: self.client.losses(),
        }
    }

    /// The generation number of an inode. That of a regular file changes with each restore of the
    /// metadata. The kernel then fails its old inode and NFS handles, so that an old descriptor or
    /// mapping shares no pages with a new one.
    pub fn generation(&self, attr: &Attr) -> Generation {
        Generation(match attr.kind {
            FileKind::File => self.client.incarnation().into(),
            _ => 0,
        })
    }

    /// Invalidates a file's pages unless they match `attr`, which is about to be sent to the
    /// kernel.
    ///
    /// The kernel ignores attributes that it requested before an invalidation, because they may be
    /// older, and requests them again.
    pub async fn revalidate_pages(&self, attr: &Attr) {
        let revalidating = self.revalidate_for_ack(attr);
        self.now_or_later(attr.inode, revalidating).await;
    }

    /// Waits for a revalidation, or leaves it to the background if the mount pauses.
    pub async fn now_or_later(&self, inode: InodeId, revalidating: impl Future<Output = ()>) {
        if self.restart.unless_paused(revalidating).await.is_none() {
            self.refresh_later(inode);
        }
    }

    /// Always waits for the pages. If a slow request keeps the size from changing, that follows in the background, and
    /// the calls that ask for it wait in [`MountState::revalidate_fully`].
    pub async fn revalidate_for_ack(&self, attr: &Attr) {
        if !self.pages_match(attr) && briefly(Box::pin(self.refresh_pages(attr))).await.is_none() {
            self.refresh_later(attr.inode);
            Box::pin(self.page_invalidator.invalidate_all(attr.inode)).await;
        }
    }

    /// Like [`MountState::revalidate_pages`], but also waits for the size.
    pub async fn revalidate_fully(&self, attr: &Attr) {
        if !self.pages_match(attr) {
            Box::pin(self.refresh_pages(attr)).await;
        }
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
            if self.lacks_stream(inode) && self.inodes.may_have_pages(inode) {
                let pages = self.page_invalidator.clone();
                let invalidating = async move { pages.invalidate_all(inode).await };
                dropping.push(task::spawn(invalidating));
            }
        }
        // A dirty page may wait for the cluster, which must not delay the next stream.
        let deadline = tokio::time::Instant::now() + INVALIDATE_TIMEOUT;
        for task in dropping {
            timeout_at(deadline, task).await.ok();
        }
    }

    /// Holds back a read for the page cache until the file's changes are reported again. If the leader answers but keeps no
    /// stream open, the read goes on, and the file is polled.
    pub async fn wait_for_stream(&self, file: &SharedFile) -> Result<()> {
        for _ in 0..STREAM_CHECKS_MAX {
            if !self.lacks_stream(file.inode()) {
                break;
            }
            sleep(STREAM_CHECK_INTERVAL).await;
            Box::pin(file.attr_placed()).await?;
        }
        Ok(())
    }

    fn pages_match(&self, attr: &Attr) -> bool {
        match self.inodes.pages(attr.inode) {
            PageState::None => self.inodes.has_seen_only(attr.inode, attr.data_version),
            // The size includes buffered writes, so it can change without a new version.
            _ if self.inodes.is_unsafe_size(attr.inode, attr.size) => false,
            pages => pages == PageState::Of(self.contents(attr)),
        }
    }

    /// Brings an open file's pages and size up to date in the background. splice(2) and page faults
    /// would not ask for its attributes.
    pub fn refresh_later(&self, inode: InodeId) {
        if lock(&self.refreshing).insert(inode, true).is_some() {
            return;
        }
        self.spawn(|state| async move {
            let take_request = || {
                let mut refreshing = lock(&state.refreshing);
                let is_wanted = refreshing.remove(&inode) == Some(true);
                refreshing.extend(is_wanted.then_some((inode, false)));
                is_wanted
            };
            while take_request() {
                if let Some(file) = state.client.shared_if_open(inode)
                    && let Ok(attr) = file.attr_placed().await
                {
                    state.revalidate_fully(&attr).await;
                }
            }
        });
    }

    /// Invalidates a file's pages, waiting for reads in flight, and sets its cached size. Later
    /// reads are at least as new as `attr`. Returns false if the kernel rejects the invalidation.
    pub async fn refresh_pages(&self, attr: &Attr) -> bool {
        let (inode, pages) = (attr.inode, &self.page_invalidator);
        let (mut size, mut contents) = (attr.size, self.contents(attr));
        let mut has_shrunk = false;
        loop {
            let growth = self.resizes.growth(inode, size);
            if !pages.invalidate_all(inode).await {
                return false;
            }
            self.inodes.begin_shrink(inode, size);
            let file = self.client.shared_if_open(inode);
            let mut state = PageState::Of(contents);
            if !std::mem::take(&mut has_shrunk)
                && let Some(file) = file.as_ref().filter(|_| self.size_bound(inode) > size)
            {
                match self.shrink_to_current(file).await {
                    // The file has grown again, so the kernel may have kept a size from before the truncation.
                    Some(current) if current > size => {
                        (size, has_shrunk) = (current, true);
                        continue;
                    }
                    Some(_) => {}
                    // The next revalidation or short read tries again.
                    None => state = PageState::Mixed,
                }
            }
            if pages.grow(inode, size, growth).await {
                self.inodes.set_page_state(inode, state);
                return true;
            }
            self.inodes.set_page_state(inode, PageState::Mixed);
            sleep(RETRY_INTERVAL).await;
            if let Some(file) = file
                && let Ok(attr) = file.attr_placed().await
            {
                (size, contents) = (attr.size, self.contents(&attr));
            } else {
                return pages.invalidate_all(inode).await;
            }
        }
    }

    /// Invalidates the pages of a file whose contents may have changed under them.
    pub async fn invalidate_stale_pages(&self, inode: InodeId) {
        if self.inodes.pages(inode) != PageState::None {
            self.inodes.set_page_state(inode, PageState::Mixed);
            self.invalidate_pages(inode).await;
        }
    }

    /// Invalidates all pages of a file. Returns false if that is left to the next process.
    pub async fn invalidate_pages(&self, inode: InodeId) -> bool {
        if !self.uses_invalidations {
            // The kernel invalidates pages by itself (`FUSE_AUTO_INVAL_DATA`).
            return true;
        }
        let dropping = self.page_invalidator.invalidate_all(inode);
        self.restart.unless_paused(dropping).await.unwrap_or(false)
    }

    /// Invalidates the range of a write that bypassed the page cache.
    ///
    /// The kernel discards pages read during such a write only if the write is synchronous. After
    /// an asynchronous one (libaio, io_uring), the next reader would see the old data.
    pub async fn after_direct_write(&self, inode: InodeId, range: Range<u64>) {
        if self.inodes.may_have_pages(inode) {
            let dropping = self.page_invalidator.invalidate_pages(inode, range, false);
            Box::pin(self.restart.unless_paused(dropping)).await;
        }
    }

    /// Invalidates the range of a buffered write that raced with an invalidation. A reader may have
    /// refilled the pages with old data before the write reached the mount.
    pub async fn after_buffered_write(&self, inode: InodeId, range: Range<u64>) {
        if !self.inodes.record_buffered_write(inode) || !self.inodes.was_read(inode) {
            return;
        }
        let (pages, last) = (self.page_invalidator.clone(), locked_part(range.clone()));
        if let Some(Padding { offset, .. }) = self.inodes.padding(inode, &range) {
            // The reply raises the kernel's size, which would expose the padding.
            let dropping = pages.invalidate_pages(inode, offset..offset + 1, false);
            timeout(PADDING_TIMEOUT, dropping).await.ok();
        }
        if range.start < last.start {
            // Before Linux 5.13, the write keeps these locked too.
            briefly(pages.invalidate_pages(inode, range.start..last.start, false)).await;
        }
        if !last.is_empty() {
            // A partially written page may stay locked until the write's reply arrives.
            task::spawn(async move { pages.invalidate_pages(inode, last, false).await });
        }
    }

    /// Revalidates an open file. Returns false if the leader has not answered.
    async fn poll_file(&self, file: &Arc<SharedFile>) -> bool {
        // A shared file gets no estimated size, and its appends must not delay the other files.
        let attr = if self.may_be_shared(file.inode()) {
            timeout(POLL_TIMEOUT, file.attr_placed()).await
        } else {
            timeout(POLL_TIMEOUT, file.attr()).await
        };
        match attr {
            // The kernel cuts some reads (splice, libaio, io_uring) at its cached size without revalidating it.
            Ok(Ok(attr)) => self.revalidate_pages(&attr).await,
            // The file is no longer readable, and its cached pages must not be either.
            Ok(Err(_)) if file.check().is_err() => self.invalidate_stale_pages(file.inode()).await,
            Ok(Err(error)) if error.code == Code::Stale => {}
            Ok(Err(_)) | Err(_) => return false,
        }
        true
    }
}

/// Polls open files for changes while their shard has no invalidation stream, and once more when a
/// new stream starts, which does not report earlier changes.
pub async fn poll_open_files(state: Arc<MountState>) {
    // For each shard, its stream at the last poll, and when the next is due unless that stream covers all open files.
    let mut polled: HashMap<ShardId, (Option<u64>, Option<Instant>)> = HashMap::new();
    loop {
        sleep(STREAM_CHECK_INTERVAL).await;
        let (now, caches) = (Instant::now(), state.client.metadata_caches());
        let streams = Vec::from_iter(caches.map(|cache| (cache.shard(), cache.stream_id(now))));
        for (shard, stream) in streams {
            let (known, due_at) = polled.get(&shard).copied().unwrap_or((None, Some(now)));
            // The streams are suspended only while no file is open for reading.
            if known == stream && due_at.is_none_or(|at| now < at) || state.activity.is_suspended()
            {
                continue;
            }
            let mut is_covered = stream.is_some();
            for (_, open) in state.files.all() {
                let inode = open.file.inode();
                let has_pages = state.inodes.pages(inode) != PageState::None;
                if has_pages && inode.shard() == shard && !open.in_snapshot {
                    is_covered &= state.poll_file(&open.file).await;
                }
            }
            polled.insert(shard, (stream, (!is_covered).then(|| now + POLL_INTERVAL)));
        }
    }
}
