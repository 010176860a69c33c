//! Applies the client's invalidation stream to the kernel's caches.

use super::briefly;
use super::directories::by_dir;
use crate::coherence::deadlines;
use crate::coherence::file::{Need, PageState};
use crate::coherence::inodes::Place;
use crate::state::MountState;
use quarry_client::{BoxFuture, InvalidationHandler, Names, OwnChange};
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::wire::meta::{ALL_NAMES, Changes, SEARCH_RIGHT};
use std::collections::HashSet;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tokio::time::{sleep, sleep_until};

impl MountState {
    /// Invalidates the attributes of an inode, and waits for it if its first reply is still in flight.
    pub async fn invalidate_attrs_surely(&self, inode: InodeId) {
        while !self.kernel.file(inode).invalidate_attrs()
            && self
                .inodes
                .mode(inode, deadlines::REPLY_GRACE, Instant::now())
                .is_some()
        {
            sleep(deadlines::RECHECK).await;
        }
    }

    /// Whether a file's stale pages can stay until its next open: no descriptor can read them, and the kernel has the
    /// current size.
    pub fn can_refresh_at_open(&self, inode: InodeId) -> bool {
        let cached = self.client.metadata_cache_of(inode);
        let size = cached.attr(inode, Instant::now()).map(|attr| attr.size);
        drop(cached);
        !self.readable.contains(inode)
            && size == Some(self.inodes.file(inode, |state| state.size_bound()))
    }

    /// Invalidates the pages of an open file or directory if another client changed its contents.
    async fn invalidate_changed_pages(&self, inode: InodeId) {
        if self.dir_cache.handle_changed(inode) {
            self.invalidate_pages(inode).await;
        }
        let open = self.file_if_open(inode);
        let Some(file) = open.filter(|_| self.inodes.pages(inode) != PageState::None) else {
            return;
        };
        // The client keeps a written file for a moment after its last close.
        let is_closed = || !self.files.any(|open| open.file.inode() == inode);
        if !self.readable.contains(inode) && (self.awaiting_lock.contains(inode) || is_closed()) {
            // The end of the wait revalidates the file, and so does an open. Fetching the attributes now would
            // register them again, so that each holder's write waited for all waiters, and no other mount could adopt the directory.
            return;
        }
        if let Some(Ok(attr)) = briefly(file.attr_placed()).await {
            return self.kernel.revalidate(&attr, Need::Acknowledgement).await;
        }
        // The file is gone or the metaserver is unreachable, so the version is unknown.
        self.invalidate_stale_pages(inode).await;
        self.kernel.file(inode).revalidate_later();
    }

    async fn handle_changes(&self, Changes { inodes, names, .. }: Changes) {
        for inode in &inodes {
            self.inodes.file(*inode, |state| state.is_shared = true);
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
        self.expire_and_wait(others, deadlines::COURTESY).await;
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
                self.after_replies(|state| async move { state.kernel.end_leases(names) });
            }
            self.retract_dentries((dir, names), !is_adopted, &inodes)
                .await;
        }
    }

    fn handle_own_change(&self, change: &OwnChange) {
        let inode = change.inode;
        let file = self.client.shared_if_open(change.inode);
        if file.is_some_and(|file| file.is_appending()) {
            // The pages and the size may have been refreshed since the call, without its data.
            self.inodes.file(inode, |state| state.mark_stale());
        }
        if let Some((from, to)) = change.contents {
            self.inodes
                .file(inode, |state| state.handle_own_change(from, to));
        }
        self.kernel.file(inode).invalidate_attrs();
        if self.inodes.pages(inode) == PageState::Mixed
            && self.inodes.file(inode, |state| state.is_shared)
            && !self.can_refresh_at_open(inode)
        {
            // An append may have landed behind another client's.
            self.kernel.file(inode).revalidate_later();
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
            sleep(deadlines::REPLY_GRACE).await;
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
        let kernel = self.kernel.clone();
        let inodes = self.inodes.all();
        let attributes = self.runtime.spawn_blocking(move || {
            for inode in inodes {
                kernel.file(inode).invalidate_attrs();
            }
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
        let metadata = self.invalidate_all(names.clone(), deadlines::ACKNOWLEDGEMENT);
        tokio::join!(self.drop_unleased_pages(), metadata);
        self.after_replies(|state| async move {
            state
                .invalidate_all(names, deadlines::ACKNOWLEDGEMENT)
                .await;
        });
    }
}

/// Receives the invalidations of a mount, and records when the metadata cache last evicted names.
pub struct Invalidator(pub Weak<MountState>, pub Mutex<Instant>);

impl InvalidationHandler for Invalidator {
    fn changed(&self, changes: Changes) -> BoxFuture<'_> {
        Box::pin(async move {
            if let Some(state) = self.0.upgrade() {
                let _unacknowledged = state.restart.unacknowledged.token();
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
            let settled_at = *lock(&self.1) + deadlines::REPLY_GRACE;
            sleep_until(settled_at.into()).await;
            if let Some(state) = self.0.upgrade() {
                let mut names = by_dir(names.into_iter().map(|(dir, name)| (dir, name.into())));
                names.retain(|(dir, _)| state.inodes.contains(*dir));
                for call in state.expire_dentries(names) {
                    call.verdict().await;
                }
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
