//! Invalidates the kernel's dentries and attributes when other clients change them.
//!
//! Only entries that the invalidation stream covers get long TTLs ([`MountState::ttl_for`]). The
//! code relies on this behaviour of the kernel, taken from fs/fuse in Linux 6.18 and confirmed by
//! experiment:
//!
//! - Invalidating attributes takes no lock, and a reply in flight does not restore them. However,
//!   an inode whose first reply is still in flight cannot be invalidated yet.
//! - Invalidating a dentry takes its directory's lock. A request that creates, renames or removes
//!   an entry, or changes the directory itself, holds that lock until the metaserver replies.
//! - Removing a dentry detaches any mounts below it, so dentries that may still be valid are only
//!   expired. For the same reason the whole cache is never invalidated at once
//!   (`FUSE_NOTIFY_INC_EPOCH`), which can also make `getcwd` fail.

use crate::coherence::dir_refs::DirRef;
use crate::coherence::expiry::expire;
use crate::coherence::inodes::{PageState, REPLY_GRACE};
use crate::coherence::name_leases::Side;
use crate::state::MountState;
use fuser::{INodeNo, Notifier};
use quarry_client::{BoxFuture, InvalidationHandler, Names as CachedNames, OwnChange};
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::wire::meta::{Changes, SEARCH_RIGHT};
use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{sleep, sleep_until, timeout};

/// How often to check again whether the kernel has instantiated an inode, or whether this mount
/// holds the lock of a stale directory.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// How long an acknowledgement waits for a dentry or a size that a local call holds. That call may be waiting for another
/// mount, which waits for this one. After this time the mount stops relying on the kernel's copy instead.
pub const INVALIDATE_TIMEOUT: Duration = Duration::from_millis(500);

/// The longest wait for dentry invalidation by a caller that may itself hold the directory lock,
/// which the invalidation needs.
const LOCKED_DIR_TIMEOUT: Duration = Duration::from_millis(5);

/// The longest wait for a notification on which no name or data depends.
const COURTESY_TIMEOUT: Duration = Duration::from_millis(20);

/// Dentries, each as the kernel's number of the directory and a name.
type Names = Vec<(INodeNo, Vec<u8>)>;

/// Invalidations that one blocking thread sends in order.
type Batch = Vec<(Names, DentryAction)>;

/// Converts names from the metadata cache to the kernel's dentries.
fn dentries(state: &MountState, names: CachedNames) -> Names {
    let of_dir = |(dir, names): (InodeId, Vec<Box<[u8]>>)| {
        let parent = state.inodes.number(dir);
        names.into_iter().map(move |name| (parent, name.into()))
    };
    names.into_iter().flat_map(of_dir).collect()
}

/// Waits up to `limit` for an invalidation of dentries in `dirs`, or until requests of this mount have locked each of them.
async fn wait_unless_busy(
    state: &MountState,
    sending: JoinHandle<()>,
    dirs: &[InodeId],
    limit: Duration,
) {
    let all_busy = async {
        for dir in dirs {
            state.busy_dirs.marked(*dir).await;
        }
    };
    tokio::select! {
        biased;
        _ = sending => {}
        _ = timeout(limit, all_busy) => {}
    }
}

/// How to invalidate dentries.
#[derive(Clone)]
pub enum DentryAction {
    /// They may still be valid: the kernel revalidates them on their next use.
    Expire,
    /// Like `Expire`. The field lives until all have expired, including deferred ones.
    Release { _pending: mpsc::Sender<()> },
    /// They are known to be wrong. The fields live until they are removed. `_mark` holds their directory's entry in
    /// `stale_dirs` if that is late.
    Remove {
        _pending: mpsc::Sender<()>,
        _mark: Arc<OnceLock<DirRef>>,
    },
}

impl MountState {
    /// Marks one or two directories as locked by a request until the guard is dropped.
    pub fn mark_busy(&self, one: INodeNo, other: Option<INodeNo>) -> DirRef {
        let inode = |number| self.inodes.inode(number);
        let busy = self.busy_dirs.mark(inode(one), other.map(inode));
        for dir in [one].into_iter().chain(other) {
            self.note_change(inode(dir), Side::Here);
        }
        busy
    }

    /// Stops caching the dentries of a directory once both sides change it.
    fn note_change(&self, dir: InodeId, side: Side) {
        if let Some(invalidator) = self.invalidator.get()
            && self.name_leases.handle_changed(dir, side, Instant::now())
        {
            let names = self
                .client
                .metadata_cache_of(dir)
                .names_in(dir)
                .map(Box::from)
                .collect();
            invalidator.expire_dentries(self.leased(vec![(dir, names)]));
        }
    }

    /// Those of the names that may have a long TTL.
    fn leased(&self, mut all: CachedNames) -> Names {
        for (dir, names) in &mut all {
            names.retain(|name| self.restart.names.lease(*dir, name).is_some());
        }
        dentries(self, all)
    }

    /// Invalidates an inode's attributes, so that the kernel requests them on their next use.
    pub fn invalidate_attrs(&self, inode: InodeId) {
        self.inodes.set_cached_dentry(inode, None);
        let Some(notifier) = self.notifier.get() else {
            return;
        };
        if let Err(error) = notifier.inval_attributes(self.inodes.number(inode)) {
            // Usually the mount has ended.
            tracing::debug!("inode {inode}: {error}");
        }
    }

    /// Like [`MountState::invalidate_attrs`], but with a timeout, for use during a read.
    ///
    /// The read keeps pages locked until its reply. An unmount waits for anything blocked on those
    /// pages, and the kernel accepts no notifications during an unmount.
    pub async fn invalidate_attrs_bounded(&self, inode: InodeId) {
        self.inodes.set_cached_dentry(inode, None);
        let (Some(notifier), number) = (self.notifier.get().cloned(), self.inodes.number(inode))
        else {
            return;
        };
        let dropping = task::spawn_blocking(move || notifier.inval_attributes(number));
        if let Ok(Ok(Ok(_))) = timeout(INVALIDATE_TIMEOUT, dropping).await {
            return;
        }
        tracing::debug!("invalidating the attributes of inode {inode} failed or timed out");
    }

    /// Whether a file's stale pages can stay until its next open: no descriptor can read them, and the kernel has the
    /// current size.
    pub fn can_refresh_at_open(&self, inode: InodeId) -> bool {
        let cached = self.client.metadata_cache_of(inode);
        let size = cached.attr(inode, Instant::now()).map(|attr| attr.size);
        drop(cached);
        !self.readable.contains(inode) && size == Some(self.size_bound(inode))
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
            let _elapsed = timeout(RETRY_INTERVAL, self.stale_dirs.cleared(dir)).await;
        }
    }
}

/// Applies the client's invalidation stream to the kernel's caches.
#[derive(Clone)]
pub struct Invalidator {
    state: Weak<MountState>,
    notifier: Notifier,
    runtime: Handle,
    /// When the metadata cache last evicted names.
    evicted_at: Arc<Mutex<Instant>>,
    /// The invalidations that wait for each directory that this mount is changing.
    deferred: Arc<Mutex<HashMap<INodeNo, Batch>>>,
}

impl Invalidator {
    /// Creates the invalidator of a mount.
    pub fn new(state: Weak<MountState>, notifier: Notifier, runtime: Handle) -> Invalidator {
        Invalidator {
            state,
            notifier,
            runtime,
            evicted_at: Arc::new(Mutex::new(Instant::now())),
            deferred: Arc::default(),
        }
    }

    /// Expires dentries as soon as their directories are unlocked, without waiting.
    pub fn expire_dentries(&self, names: Names) {
        self.invalidate_dentries(names, DentryAction::Expire);
    }

    /// Invalidates the pages of an open file or directory if another client changed its contents.
    async fn invalidate_changed_pages(&self, state: &MountState, inode: InodeId) {
        if state.dir_cache.handle_changed(inode) {
            state.invalidate_pages(inode).await;
        }
        let open = state.client.shared_if_open(inode);
        let Some(file) = open.filter(|_| state.inodes.pages(inode) != PageState::None) else {
            return;
        };
        if state.awaiting_lock.contains(inode) && !state.readable.contains(inode) {
            // The end of the wait revalidates the file, and so does an open. Fetching the attributes now would
            // register them again, so that each holder's write waited for all waiters.
            return;
        }
        match timeout(INVALIDATE_TIMEOUT, file.attr_placed()).await {
            Ok(Ok(attr)) => state.revalidate_for_ack(&attr).await,
            // The file is gone or the metaserver is unreachable, so the version is unknown.
            Ok(Err(_)) | Err(_) => {
                state.inodes.set_page_state(inode, PageState::Mixed);
                state.invalidate_pages(inode).await;
                state.refresh_later(inode);
            }
        }
    }

    /// Invalidates attributes, retrying if the kernel has not instantiated the inode yet.
    async fn invalidate_attrs(&self, state: &MountState, inode: InodeId) {
        let number = state.inodes.number(inode);
        state.inodes.set_cached_dentry(inode, None);
        loop {
            match self.notifier.inval_attributes(number) {
                Ok(false) if state.inodes.was_just_reported(inode) => sleep(RETRY_INTERVAL).await,
                Ok(_) => return,
                Err(error) => return tracing::debug!("inode {inode}: {error}"),
            }
        }
    }

    /// Makes the kernel look changed inodes up again. chmod(2) and similar calls check the cached owner even after the
    /// attributes were invalidated, and would refuse a new owner.
    async fn expire_names_of(&self, state: &MountState, changes: &Changes) {
        let inodes = changes.inodes.iter();
        let mut names: Names = inodes
            .flat_map(|inode| state.inodes.take_names(*inode))
            .collect();
        // Changed names are removed anyway.
        let removed: HashSet<_> = (changes.names.iter())
            .map(|(dir, name)| (state.inodes.number(*dir), name.clone()))
            .collect();
        names.retain(|name| !removed.contains(name));
        let mut dirs: Vec<_> = names
            .iter()
            .map(|(parent, _)| state.inodes.inode(*parent))
            .collect();
        dirs.dedup();
        if let Some(sending) = self.invalidate_dentries(names, DentryAction::Expire) {
            wait_unless_busy(state, sending, &dirs, COURTESY_TIMEOUT).await;
        }
    }

    /// Invalidates dentries on a blocking thread, one directory at a time.
    ///
    /// Dentries in directories that this mount is changing are deferred: a thread that waits for
    /// such a directory's lock cannot be killed, and blocks unmounting. Returns `None` if no others remain.
    fn invalidate_dentries(
        &self,
        mut names: Names,
        action: DentryAction,
    ) -> Option<JoinHandle<()>> {
        if let Some(state) = self.state.upgrade() {
            if !state.caches_dentries() {
                // The kernel revalidates each dentry on use. A notification would only detach the
                // mounts below it.
                names.clear();
            }
            let is_busy = |(parent, _): &(INodeNo, _)| {
                let dir = state.inodes.inode(*parent);
                state.busy_dirs.contains(dir)
            };
            let (busy_dirs, free) = names.into_iter().partition(is_busy);
            names = free;
            self.defer_dentries(busy_dirs, action.clone());
        }
        (!names.is_empty()).then(|| self.notify(vec![(names, action)]))
    }

    fn notify(&self, batch: Batch) -> JoinHandle<()> {
        let notifier = self.notifier.clone();
        let tables = self
            .state
            .upgrade()
            .map(|state| (state.inodes.clone(), state.restart.names.clone()));
        self.runtime.spawn_blocking(move || {
            let Some((inodes, leases)) = tables else {
                return;
            };
            for (names, action) in batch {
                for (parent, name) in names {
                    let text = OsStr::from_bytes(&name);
                    let dropped = leases.end_lease(inodes.inode(parent), &name, || match &action {
                        DentryAction::Remove { .. } => notifier.inval_entry(parent, text),
                        DentryAction::Expire | DentryAction::Release { .. } => {
                            expire(&notifier, parent, text)
                        }
                    });
                    if let Err(error) = dropped {
                        // Usually the parent is no longer a directory, or the mount has ended.
                        tracing::debug!("cannot invalidate a dentry in {parent}: {error}");
                    }
                }
            }
        })
    }

    fn defer_dentries(&self, names: Names, action: DentryAction) {
        let mut dirs: HashMap<INodeNo, Names> = HashMap::new();
        for (parent, name) in names {
            dirs.entry(parent).or_default().push((parent, name));
        }
        for (parent, names) in dirs {
            let mut deferred = lock(&self.deferred);
            let batch = deferred.entry(parent).or_default();
            batch.push((names, action.clone()));
            if batch.len() == 1 {
                self.runtime.spawn(self.clone().notify_deferred(parent));
            }
        }
    }

    async fn notify_deferred(self, parent: INodeNo) {
        let state = self.state.upgrade();
        if let Some(state) = &state {
            state.busy_dirs.cleared(state.inodes.inode(parent)).await;
        }
        let batch = lock(&self.deferred).remove(&parent);
        if let Some(mut batch) = batch.filter(|_| state.is_some()) {
            // Paths through the directory wait for the removals.
            batch.sort_by_key(|(_, action)| !matches!(action, DentryAction::Remove { .. }));
            self.notify(batch);
        }
    }

    /// Invalidates dentries of one directory and waits for that, unless a request of this mount
    /// holds the directory lock.
    ///
    /// That request may be waiting for another mount's invalidation, which may be waiting for this
    /// mount. The invalidation then completes after the request.
    pub async fn invalidate_dentries_in(
        &self,
        state: &MountState,
        dir: InodeId,
        names: Names,
        action: DentryAction,
    ) {
        if let Some(sending) = self.invalidate_dentries(names, action) {
            wait_unless_busy(state, sending, &[dir], INVALIDATE_TIMEOUT).await;
        }
    }

    /// Removes dentries that another client changed, together with `inodes`. If one with a long TTL is late, the mount stops
    /// caching dentries, paths through the directory wait where they can, and opens look their paths up again.
    async fn remove_dentries(
        &self,
        state: &MountState,
        dir: InodeId,
        names: Names,
        inodes: &[InodeId],
    ) {
        let is_leased = names
            .iter()
            .any(|(_, name)| state.restart.names.lease(dir, name).is_some());
        // A change across shards also notifies its own client, whose request then waits for this.
        let is_own = names
            .iter()
            .all(|(_, name)| state.name_leases.is_changing(dir, name))
            && state.client.metadata_caches().count() > 1;
        let (mark, (_pending, mut removed)) = (Arc::new(OnceLock::new()), mpsc::channel(1));
        let sending = self.invalidate_dentries(
            names,
            DentryAction::Remove {
                _pending,
                _mark: mark.clone(),
            },
        );
        if is_own {
            if is_leased {
                mark.get_or_init(|| state.stale_dirs.mark(dir, None));
                self.invalidate_attrs(state, dir).await;
            }
            return;
        }
        state.note_change(dir, Side::Elsewhere);
        if !is_leased {
            if let Some(sending) = sending {
                wait_unless_busy(state, sending, &[dir], COURTESY_TIMEOUT).await;
            }
        } else if timeout(INVALIDATE_TIMEOUT, removed.recv()).await.is_err() {
            tracing::debug!("the dentries of directory {dir} are still locked");
            mark.get_or_init(|| state.stale_dirs.mark(dir, None));
            state.name_leases.handle_late(Instant::now());
            self.invalidate_attrs(state, dir).await;
            // This needs no lock, and drops the dentries of the inodes that are not in use.
            let (notifier, numbers) = (
                self.notifier.clone(),
                Vec::from_iter(inodes.iter().map(|inode| state.inodes.number(*inode))),
            );
            timeout(
                COURTESY_TIMEOUT,
                self.runtime
                    .spawn_blocking(move || notifier.prune(&numbers)),
            )
            .await
            .ok();
            self.expire_dentries(
                state.leased(
                    state
                        .client
                        .metadata_caches()
                        .flat_map(|cache| cache.names())
                        .collect(),
                ),
            );
        }
    }

    /// Invalidates everything that the kernel may use without a request, except the pages of open
    /// files. Unlike an invalidation that a mutation waits for, this has no timeout.
    pub async fn empty_caches(&self, state: &MountState) {
        let names: CachedNames = state
            .client
            .metadata_caches()
            .flat_map(|cache| cache.names())
            .collect();
        state.inodes.handle_dentries_evicted();
        let expired = self.invalidate_dentries(dentries(state, names), DentryAction::Expire);
        self.invalidate_all(state, &CachedNames::new()).await;
        if let Some(expired) = expired
            && let Err(error) = expired.await
        {
            tracing::warn!("cannot expire the kernel's cached names: {error}");
        }
    }

    /// Invalidates the given dentries, all open listings and the attributes of all inodes.
    async fn invalidate_all(&self, state: &MountState, known: &CachedNames) {
        let notifier = self.notifier.clone();
        let inodes = state.inodes.all().into_iter();
        let numbers: Vec<INodeNo> = inodes.map(|inode| state.inodes.number(inode)).collect();
        let attributes = self.runtime.spawn_blocking(move || {
            for number in numbers {
                if let Err(error) = notifier.inval_attributes(number) {
                    return tracing::debug!("inode {number}: {error}");
                }
            }
        });
        for dir in state.dir_cache.claimed() {
            self.invalidate_changed_pages(state, dir).await;
        }
        for (dir, names) in known {
            let parent = state.inodes.number(*dir);
            let names = names.iter().map(|name| (parent, name.to_vec())).collect();
            self.invalidate_dentries_in(state, *dir, names, DentryAction::Expire)
                .await;
        }
        if let Err(error) = attributes.await {
            tracing::warn!("cannot invalidate the kernel's cached attributes: {error}");
        }
    }
}

impl InvalidationHandler for Invalidator {
    fn changed(&self, changes: Changes) -> BoxFuture<'_> {
        Box::pin(async move {
            let Some(state) = self.state.upgrade() else {
                return;
            };
            for inode in &changes.inodes {
                state.inodes.record_shared(*inode);
                // Pages go first, so that the kernel reads fresh data once it learns a new size.
                self.invalidate_changed_pages(&state, *inode).await;
                self.invalidate_attrs(&state, *inode).await;
            }
            self.expire_names_of(&state, &changes).await;
            let mut dirs: HashMap<InodeId, Names> = HashMap::new();
            for (dir, name) in changes.names {
                if name == SEARCH_RIGHT {
                    state.recheck_search_permission(dir).await;
                    // Repeat for replies in flight, as in `all_changed`.
                    let state = state.clone();
                    self.runtime.spawn(async move {
                        sleep(REPLY_GRACE).await;
                        state.recheck_search_permission(dir).await;
                    });
                    continue;
                }
                let parent = state.inodes.number(dir);
                dirs.entry(dir).or_default().push((parent, name));
            }
            for (dir, names) in dirs {
                self.invalidate_changed_pages(&state, dir).await;
                self.remove_dentries(&state, dir, names, &changes.inodes)
                    .await;
            }
        })
    }

    fn changed_here(&self, own: &[OwnChange]) {
        let Some(state) = self.state.upgrade() else {
            return;
        };
        for change in own {
            let file = state.client.shared_if_open(change.inode);
            if file.is_some_and(|file| file.is_appending()) {
                // The pages and the size may have been refreshed since the call, without its data.
                state.inodes.set_page_state(change.inode, PageState::Mixed);
            } else if let Some((from, to)) = change.contents {
                state.inodes.handle_written(change.inode, from, to);
            }
            state.invalidate_attrs(change.inode);
            if state.inodes.pages(change.inode) == PageState::Mixed
                && state.inodes.is_shared(change.inode)
                && !state.can_refresh_at_open(change.inode)
            {
                // An append may have landed behind another client's.
                state.refresh_later(change.inode);
            }
            if state.dir_cache.handle_changed(change.inode) {
                // The kernel notices by itself that the listing is stale, unless the process that
                // changed the directory was killed before the reply.
                let (state, dir) = (state.clone(), change.inode);
                self.runtime
                    .spawn(async move { state.invalidate_pages(dir).await });
            }
        }
    }

    fn uses(&self, inode: InodeId) -> bool {
        self.state.upgrade().is_some_and(|state| {
            state.inodes.contains(inode) || state.client.shared_if_open(inode).is_some()
        })
    }

    fn release(&self, mut names: Vec<(InodeId, Vec<u8>)>) -> BoxFuture<'_> {
        Box::pin(async move {
            // A reply from just before the eviction may undo the expiry that `forgotten` has started.
            let settled_at = *lock(&self.evicted_at) + REPLY_GRACE;
            sleep_until(settled_at.into()).await;
            let (_pending, mut expired) = mpsc::channel(1);
            let Some(state) = self.state.upgrade() else {
                return;
            };
            names.retain(|(dir, _)| state.inodes.contains(*dir));
            let names = names
                .into_iter()
                .map(|(dir, name)| (state.inodes.number(dir), name));
            self.invalidate_dentries(names.collect(), DentryAction::Release { _pending });
            expired.recv().await;
        })
    }

    fn forgotten(&self, names: CachedNames) {
        *lock(&self.evicted_at) = Instant::now();
        let Some(state) = self.state.upgrade() else {
            return;
        };
        state.inodes.handle_dentries_evicted();
        let (mut names, again) = (dentries(&state, names), self.clone());
        self.expire_dentries(names.clone());
        // Repeat for replies in flight. The end of the stream would not cover these names.
        self.runtime.spawn(async move {
            sleep(REPLY_GRACE).await;
            names.retain(|(parent, _)| state.inodes.contains(state.inodes.inode(*parent)));
            again.expire_dentries(names);
        });
    }

    fn all_changed(&self, names: CachedNames) -> BoxFuture<'_> {
        Box::pin(async move {
            let Some(state) = self.state.upgrade() else {
                return;
            };
            tokio::join!(
                state.drop_unleased_pages(),
                self.invalidate_all(&state, &names)
            );
            // Repeat once callers have processed earlier replies, which would otherwise bring stale
            // entries back.
            let again = self.clone();
            self.runtime.spawn(async move {
                sleep(REPLY_GRACE).await;
                again.invalidate_all(&state, &names).await;
            });
        })
    }
}
