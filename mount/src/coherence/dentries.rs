//! Expires and removes the kernel's dentries.
//!
//! The code relies on this behaviour of the kernel, taken from fs/fuse in Linux 6.18 and confirmed by experiment:
//!
//! - Invalidating a dentry takes its directory's lock. A request that creates, renames or removes
//!   an entry, or changes the directory itself, holds that lock until the metaserver replies.
//! - Removing a dentry detaches any mounts below it, so dentries that may still be valid are only
//!   expired. For the same reason the whole cache is never invalidated at once
//!   (`FUSE_NOTIFY_INC_EPOCH`), which can also make `getcwd` fail.

use crate::coherence::expiry::expire;
use crate::coherence::inodes::Place;
use crate::coherence::invalidator::{INVALIDATE_TIMEOUT, briefly};
use crate::coherence::marks::Mark;
use crate::coherence::name_leases::Side;
use crate::coherence::sizes::RETRY_INTERVAL;
use crate::state::MountState;
use fuser::INodeNo;
use quarry_client::Names;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// The longest wait for dentry invalidation by a caller that may itself hold the directory lock,
/// which the invalidation needs.
const LOCKED_DIR_TIMEOUT: Duration = Duration::from_millis(5);

/// The longest wait for a notification on which no name or data depends.
pub const COURTESY_TIMEOUT: Duration = Duration::from_millis(20);

/// Invalidations in one directory.
pub struct Batch {
    dir: InodeId,
    names: Vec<Box<[u8]>>,
    /// They are known to be wrong. Otherwise the kernel only revalidates them on their next use.
    is_removal: bool,
    _unsent: mpsc::Sender<()>,
}

/// Closes when invalidations have been sent.
pub type Sent = mpsc::Receiver<()>;

/// Groups names by their directories.
pub fn by_dir(places: impl IntoIterator<Item = Place>) -> Names {
    let mut dirs: HashMap<InodeId, Vec<_>> = HashMap::new();
    for (dir, name) in places {
        dirs.entry(dir).or_default().push(name);
    }
    dirs.into_iter().collect()
}

impl MountState {
    /// Marks a directory or file as locked by a request until the guard is dropped.
    pub fn mark_busy(&self, number: INodeNo) -> Mark {
        let busy = self.busy_dirs.mark(self.inodes.inode(number));
        self.note_change(self.inodes.inode(number), Side::Here);
        busy
    }

    /// Stops caching the dentries of a directory once both sides change it.
    fn note_change(&self, dir: InodeId, side: Side) {
        if self.uses_invalidations && self.name_leases.handle_changed(dir, side, Instant::now()) {
            let cached = self.client.metadata_cache_of(dir);
            let names = cached.names_in(dir).map(Box::from).collect();
            drop(cached);
            self.expire_leased(vec![(dir, names)]);
        }
    }

    /// The names in the metadata caches of all shards.
    pub fn cached_names(&self) -> Names {
        let caches = self.client.metadata_caches();
        caches.flat_map(|cache| cache.names()).collect()
    }

    /// Expires those of the names that may have a long TTL.
    pub fn expire_leased(&self, mut all: Names) {
        for (dir, names) in &mut all {
            names.retain(|name| self.restart.names.lease(*dir, name).is_some());
        }
        self.expire_dentries(all);
    }

    /// Expires dentries as soon as their directories are unlocked.
    pub fn expire_dentries(&self, names: Names) -> Sent {
        self.invalidate_dentries(names, false)
    }

    /// Expires dentries, and waits up to `limit` for each directory.
    pub async fn expire_and_wait(&self, names: Names, limit: Duration) {
        for (dir, names) in names {
            let sent = self.expire_dentries(vec![(dir, names)]);
            self.wait_unless_busy(sent, dir, limit).await;
        }
    }

    /// Waits for an invalidation unless a request of this mount holds the directory's lock. That request may be waiting
    /// for another mount's invalidation, which may be waiting for this mount.
    async fn wait_unless_busy(&self, mut sent: Sent, dir: InodeId, limit: Duration) {
        tokio::select! {
            biased;
            _ = sent.recv() => {}
            _ = timeout(limit, self.busy_dirs.until(dir, true)) => {}
        }
    }

    /// Defers the directories that this mount is changing: a thread that waits for such a directory's lock cannot be
    /// killed, and blocks unmounting.
    fn invalidate_dentries(&self, mut all: Names, is_removal: bool) -> Sent {
        // If the kernel revalidates each dentry on use, a notification would only detach the mounts below it.
        all.retain(|(_, names)| !names.is_empty() && self.caches_dentries());
        let ((unsent, sent), mut free) = (mpsc::channel(1), Vec::new());
        for (dir, names) in all {
            let batch = Batch {
                dir,
                names,
                is_removal,
                _unsent: unsent.clone(),
            };
            if self.busy_dirs.contains(dir) {
                self.defer(batch);
            } else {
                free.push(batch);
            }
        }
        self.notify(free);
        sent
    }

    fn defer(&self, batch: Batch) {
        let (mut deferred, dir) = (lock(&self.deferred_dentries), batch.dir);
        let batches = deferred.entry(dir).or_default();
        batches.push(batch);
        if batches.len() == 1 {
            self.spawn(move |state| async move {
                state.busy_dirs.until(dir, false).await;
                let batches = lock(&state.deferred_dentries).remove(&dir);
                state.notify(batches.unwrap_or_default());
            });
        }
    }

    fn notify(&self, mut batches: Vec<Batch>) {
        let Some(notifier) = self.notifier.get().filter(|_| !batches.is_empty()).cloned() else {
            return;
        };
        // Paths through a directory wait for the removals.
        batches.sort_by_key(|batch| !batch.is_removal);
        let (inodes, leases) = (self.inodes.clone(), self.restart.names.clone());
        self.runtime.spawn_blocking(move || {
            for batch in batches {
                for name in &batch.names {
                    let (parent, text) = (inodes.number(batch.dir), OsStr::from_bytes(name));
                    let send = || expire(&notifier, parent, text, batch.is_removal);
                    if let Err(error) = leases.end_lease(batch.dir, name, send) {
                        // Usually the parent is no longer a directory, or the mount has ended.
                        tracing::debug!("cannot invalidate a dentry in {parent}: {error}");
                    }
                }
            }
        });
    }

    /// Removes or expires dentries that another client changes, together with `inodes`. If one with a long TTL is late, the mount stops
    /// caching dentries, paths through the directory wait where they can, and opens look their paths up again.
    pub async fn retract_dentries(
        &self,
        (dir, names): (InodeId, Vec<Box<[u8]>>),
        is_removal: bool,
        inodes: &[InodeId],
    ) {
        let is_leased = (names.iter()).any(|name| self.restart.names.lease(dir, name).is_some());
        // A change across shards also notifies its own client, whose request then waits for this.
        let is_own = is_removal
            && (names.iter()).all(|name| self.changing_names.contains((dir, name.clone())))
            && self.client.metadata_caches().count() > 1;
        let mut sent = self.invalidate_dentries(vec![(dir, names)], is_removal);
        if !is_own {
            self.note_change(dir, Side::Elsewhere);
            if !is_leased {
                return self.wait_unless_busy(sent, dir, COURTESY_TIMEOUT).await;
            }
        }
        if !is_leased || !is_own && briefly(sent.recv()).await.is_some() {
            return;
        }
        let stale = self.stale_dirs.mark(dir);
        self.spawn(|_| async move { drop((sent.recv().await, stale)) });
        if !is_own {
            tracing::debug!("the dentries of directory {dir} are still locked");
            self.name_leases.handle_late(Instant::now());
        }
        self.invalidate_attrs_surely(dir).await;
        if let Some(notifier) = self.notifier.get().filter(|_| !is_own).cloned() {
            // This needs no lock, and drops the dentries of the inodes that are not in use.
            let numbers = Vec::from_iter(inodes.iter().map(|inode| self.inodes.number(*inode)));
            let pruning = tokio::task::spawn_blocking(move || notifier.prune(&numbers));
            timeout(COURTESY_TIMEOUT, pruning).await.ok();
            self.expire_leased(self.cached_names());
        }
    }

    /// Waits until a directory has no stale dentries, before its attributes are returned.
    ///
    /// When the kernel checks permissions, it needs these attributes at each step of a path, so no
    /// path resolves through a stale dentry.
    pub async fn wait_for_stale_dentries(&self, dir: InodeId) {
        let (begun, mut limit) = (Instant::now(), LOCKED_DIR_TIMEOUT);
        while self.stale_dirs.contains(dir) && begun.elapsed() < limit {
            if self.busy_dirs.contains(dir) {
                // Another request holds the lock, so this caller does not.
                limit = INVALIDATE_TIMEOUT;
            }
            let _elapsed = timeout(RETRY_INTERVAL, self.stale_dirs.until(dir, false)).await;
        }
    }
}
