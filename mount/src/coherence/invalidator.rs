//! Applies the client's invalidation stream to the kernel's caches.

use crate::coherence::dentries::{COURTESY_TIMEOUT, by_dir};
use crate::coherence::inodes::{PageState, Place, REPLY_GRACE};
use crate::coherence::sizes::RETRY_INTERVAL;
use crate::state::MountState;
use quarry_client::{BoxFuture, InvalidationHandler, Names, OwnChange};
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::wire::meta::{ALL_NAMES, Changes, SEARCH_RIGHT};
use std::collections::HashSet;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tokio::time::{sleep, sleep_until, timeout};

/// How long an acknowledgement waits for a dentry or a size that a local call holds. That call may be waiting for another
/// mount, which waits for this one. After this time the mount stops relying on the kernel's copy instead.
pub const INVALIDATE_TIMEOUT: Duration = Duration::from_millis(500);

/// Waits for `work` up to [`INVALIDATE_TIMEOUT`].
pub async fn briefly<T>(work: impl Future<Output = T>) -> Option<T> {
    timeout(INVALIDATE_TIMEOUT, work).await.ok()
}

impl MountState {
    /// Invalidates an inode's attributes, which takes no lock. A reply in flight does not restore them. Returns false if
    /// the kernel does not have the inode.
    pub fn invalidate_attrs(&self, inode: InodeId) -> bool {
        self.inodes.set_cached_dentry(inode, None);
        let (notifier, number) = (self.notifier.get(), self.inodes.number(inode));
        // After an error the mount has ended.
        notifier.is_none_or(|notifier| notifier.inval_attributes(number).unwrap_or(true))
    }

    /// Like [`MountState::invalidate_attrs`], but waits for an inode whose first reply is still in flight.
    pub async fn invalidate_attrs_surely(&self, inode: InodeId) {
        while !self.invalidate_attrs(inode) && self.inodes.mode(inode, REPLY_GRACE).is_some() {
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Like [`MountState::invalidate_attrs`], but with a timeout, for use during a read.
    ///
    /// The read keeps pages locked until its reply. An unmount waits for anything blocked on those
    /// pages, and the kernel accepts no notifications during an unmount.
    pub async fn invalidate_attrs_bounded(&self, inode: InodeId) {
        if let Some(state) = self.itself.upgrade() {
            let invalidate = move || state.invalidate_attrs(inode);
            briefly(self.runtime.spawn_blocking(invalidate)).await;
        }
    }

    /// Whether a file's stale pages can stay until its next open: no descriptor can read them, and the kernel has the
    /// current size.
    pub fn can_refresh_at_open(&self, inode: InodeId) -> bool {
        let cached = self.client.metadata_cache_of(inode);
        let size = cached.attr(inode, Instant::now()).map(|attr| attr.size);
        drop(cached);
        !self.readable.contains(inode) && size == Some(self.size_bound(inode))
    }

    /// Invalidates the pages of an open file or directory if another client changed its contents.
    async fn invalidate_changed_pages(&self, inode: InodeId) {
        if self.dir_cache.handle_changed(inode) {
            self.invalidate_pages(inode).await;
        }
        let open = self.client.shared_if_open(inode);
        let Some(file) = open.filter(|_| self.inodes.pages(inode) != PageState::None) else {
            return;
        };
        if self.awaiting_lock.contains(inode) && !self.readable.contains(inode) {
            // The end of the wait revalidates the file, and so does an open. Fetching the attributes now would
            // register them again, so that each holder's write waited for all waiters.
            return;
        }
        if let Some(Ok(attr)) = briefly(file.attr_placed()).await {
            return self.revalidate_for_ack(&attr).await;
        }
        // The file is gone or the metaserver is unreachable, so the version is unknown.
        self.invalidate_stale_pages(inode).await;
        self.refresh_later(inode);
    }

    async fn handle_changes(&self, Changes { inodes, names, .. }: Changes) {
        for inode in &inodes {
            self.inodes.record_shared(*inode);
            // Pages go first, so that the kernel reads fresh data once it learns a new size.
            self.invalidate_changed_pages(*inode).await;
            self.invalidate_attrs_surely(*inode).await;
        }
        let places = names.into_iter().map(|(dir, name)| (dir, name.into()));
        let (rights, changed): (HashSet<Place>, _) =
            places.partition(|it: &Place| *it.1 == *SEARCH_RIGHT);
        // chmod(2) and similar calls check the cached owner even after the attributes were invalidated, and would refuse a
        // new owner. So the kernel must look changed inodes up again.
        let known = inodes.iter().flat_map(|it| self.inodes.take_names(*it));
        let others = by_dir(known.filter(|place| !changed.contains(place)));
        self.expire_and_wait(others, COURTESY_TIMEOUT).await;
        for (dir, _) in rights {
            self.recheck_search_permission(dir).await;
            self.after_replies(
                move |state| async move { state.recheck_search_permission(dir).await },
            );
        }
        for (dir, mut names) in by_dir(changed) {
            self.invalidate_changed_pages(dir).await;
            // Another mount is adopting the directory. Its names are still right, so mounts below them must stay.
            let is_adopted = names.extract_if(.., |name| **name == *ALL_NAMES).count() > 0;
            if is_adopted {
                let names = vec![(dir, names.clone())];
                self.after_replies(|state| async move { state.expire_leased(names) });
            }
            self.retract_dentries((dir, names), !is_adopted, &inodes)
                .await;
        }
    }

    fn handle_own_change(&self, change: &OwnChange) {
        let (inode, file) = (change.inode, self.client.shared_if_open(change.inode));
        if file.is_some_and(|file| file.is_appending()) {
            // The pages and the size may have been refreshed since the call, without its data.
            self.inodes.set_page_state(inode, PageState::Mixed);
        } else if let Some((from, to)) = change.contents {
            self.inodes.handle_written(inode, from, to);
        }
        self.invalidate_attrs(inode);
        if self.inodes.pages(inode) == PageState::Mixed
            && self.inodes.is_shared(inode)
            && !self.can_refresh_at_open(inode)
        {
            // An append may have landed behind another client's.
            self.refresh_later(inode);
        }
        if self.dir_cache.handle_changed(inode) {
            // The kernel notices by itself that the listing is stale, unless the process that
            // changed the directory was killed before the reply.
            self.spawn(move |state| async move { state.invalidate_pages(inode).await });
        }
    }

    /// Repeats an invalidation once callers have processed the replies in flight, which could have undone it.
    pub fn after_replies<F>(&self, again: impl FnOnce(Arc<Self>) -> F + Send + 'static)
    where
        F: Future + Send + 'static,
    {
        self.spawn(|state| async move {
            sleep(REPLY_GRACE).await;
            again(state).await;
        });
    }

    /// Invalidates everything that the kernel may use without a request, except the pages of open
    /// files. Unlike an invalidation that a mutation waits for, this has no timeout.
    pub async fn empty_caches(&self) {
        let names = self.cached_names();
        self.inodes.handle_dentries_evicted();
        self.invalidate_all(names, Duration::MAX).await;
    }

    /// Invalidates the given dentries, all open listings and the attributes of all inodes.
    async fn invalidate_all(&self, names: Names, limit: Duration) {
        let (state, inodes) = (self.itself.upgrade(), self.inodes.all());
        let attributes = self.runtime.spawn_blocking(move || {
            let invalidate = |inode| Some(state.as_ref()?.invalidate_attrs(inode));
            inodes.into_iter().filter_map(invalidate).count()
        });
        for dir in self.dir_cache.claimed() {
            self.invalidate_changed_pages(dir).await;
        }
        self.expire_and_wait(names, limit).await;
        if let Err(error) = attributes.await {
            tracing::warn!("cannot invalidate the kernel's cached attributes: {error}");
        }
    }

    /// Handles the end of the stream that covered `names`.
    pub async fn handle_stream_ended(&self, names: Names) {
        let metadata = self.invalidate_all(names.clone(), INVALIDATE_TIMEOUT);
        tokio::join!(self.drop_unleased_pages(), metadata);
        self.after_replies(|state| async move {
            state.invalidate_all(names, INVALIDATE_TIMEOUT).await;
        });
    }
}

/// Receives the invalidations of a mount, and records when the metadata cache last evicted names.
pub struct Invalidator(pub Weak<MountState>, pub Mutex<Instant>);

impl InvalidationHandler for Invalidator {
    fn changed(&self, changes: Changes) -> BoxFuture<'_> {
        Box::pin(async move {
            if let Some(state) = self.0.upgrade() {
                state.handle_changes(changes).await;
            }
        })
    }

    fn changed_here(&self, own: &[OwnChange]) {
        if let Some(state) = self.0.upgrade() {
            own.iter().for_each(|it| state.handle_own_change(it));
        }
    }

    fn uses(&self, inode: InodeId) -> bool {
        self.0.upgrade().is_some_and(|state| {
            state.inodes.contains(inode) || state.client.shared_if_open(inode).is_some()
        })
    }

    fn release(&self, names: Vec<(InodeId, Vec<u8>)>) -> BoxFuture<'_> {
        Box::pin(async move {
            // A reply from just before the eviction may undo the expiry that `forgotten` has started.
            let settled_at = *lock(&self.1) + REPLY_GRACE;
            sleep_until(settled_at.into()).await;
            if let Some(state) = self.0.upgrade() {
                let mut names = by_dir(names.into_iter().map(|(dir, name)| (dir, name.into())));
                names.retain(|(dir, _)| state.inodes.contains(*dir));
                state.expire_dentries(names).recv().await;
            }
        })
    }

    fn forgotten(&self, mut names: Names) {
        *lock(&self.1) = Instant::now();
        if let Some(state) = self.0.upgrade() {
            state.inodes.handle_dentries_evicted();
            state.expire_dentries(names.clone());
            // The end of the stream would not cover these names.
            state.after_replies(|state| async move {
                names.retain(|(dir, _)| state.inodes.contains(*dir));
                state.expire_dentries(names);
            });
        }
    }

    fn all_changed(&self, names: Names) -> BoxFuture<'_> {
        Box::pin(async move {
            if let Some(state) = self.0.upgrade() {
                state.handle_stream_ended(names).await;
            }
        })
    }
}
