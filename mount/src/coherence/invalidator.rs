//! Taking back what the kernel was told, when others change it.
//!
//! The kernel believes names and attributes for long only where the metaserver would tell of changes ([`MountState::ttl_for`]). What it
//! does with these notifications was read in fs/fuse of Linux 6.18, and tried:
//!
//! - Attributes are dropped without a lock, and an answer that is on its way does not bring them back. But an inode that is on
//!   its way itself is not known yet.
//! - A name is dropped under the lock of its directory. Whoever makes, moves or removes something there holds it until the
//!   metaserver has answered, and so does who changes the directory itself.
//! - What is mounted below a name that is dropped is taken away with it, so names that may still be right only expire. For the
//!   same reason the whole cache is never dropped at once (`FUSE_NOTIFY_INC_EPOCH`), after which a process may besides not
//!   find out where it is.

use crate::coherence::dir_refs::DirRef;
use crate::coherence::inodes::{PageState, REPLY_GRACE};
use crate::state::MountState;
use fuser::{INodeNo, Notifier};
use quarry_client::{Doing, Names as KnownNames, OwnChange, Watcher};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Changes, SEARCH_RIGHT};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// How soon it is looked again whether the kernel knows an inode, or whose lock a name waits for.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// Nobody waits longer for a name to be dropped, which it will be when its directory is free, or for a look at an open file.
pub const INVALIDATE_TIMEOUT: Duration = Duration::from_millis(300);

/// Pages that are being read or written are waited for so long: who writes them out may wait for others to be told, who may
/// wait for us.
pub const PAGES_TIMEOUT: Duration = Duration::from_millis(300);

/// Who may have a directory locked itself waits no longer for names in it to be dropped, which takes that lock.
const LOCKED_DIR_TIMEOUT: Duration = Duration::from_millis(5);

/// Names in directories as the kernel numbers them.
type Names = Vec<(INodeNo, Vec<u8>)>;

/// Why names are taken from the kernel.
#[derive(Clone)]
pub enum DentryAction {
    /// They may still be right.
    Expire,
    /// They lead elsewhere by now. Held until they are dropped, with the mark of their directory if nobody waited for that.
    Remove { _mark: Arc<OnceLock<DirRef>> },
}

impl MountState {
    /// Waits until the kernel has no wrong names in a directory, before it is told its attributes. Where it checks permissions it
    /// asks for those at each step of a path, and so no path leads through such a name.
    pub async fn wait_for_stale_dentries(&self, dir: InodeId) {
        let (begun, mut limit) = (Instant::now(), LOCKED_DIR_TIMEOUT);
        while self.stale_dirs.contains(dir) && begun.elapsed() < limit {
            if self.busy_dirs.contains(dir) {
                // Another has it locked.
                limit = INVALIDATE_TIMEOUT;
            }
            let _elapsed = timeout(RETRY_INTERVAL, self.stale_dirs.cleared(dir)).await;
        }
    }
}

/// The kernel, as one who is told of changes.
#[derive(Clone)]
pub struct Invalidator {
    state: Weak<MountState>,
    notifier: Notifier,
    runtime: Handle,
}

impl Invalidator {
    /// Of a mount.
    pub fn new(state: Weak<MountState>, notifier: Notifier, runtime: Handle) -> Invalidator {
        Invalidator {
            state,
            notifier,
            runtime,
        }
    }

    /// Has names looked up again when they are used next, as soon as their directories are free.
    pub fn expire_dentries(&self, names: Names) {
        if !names.is_empty() {
            self.invalidate_dentries(names, DentryAction::Expire);
        }
    }

    /// Drops the pages of a file or directory that is open, if others have changed its contents.
    async fn invalidate_changed_pages(&self, state: &MountState, inode: InodeId) {
        if state.dir_cache.handle_changed(inode) {
            state.invalidate_pages(inode).await;
        }
        let open = state.client.shared_if_open(inode);
        let Some(file) = open.filter(|_| state.inodes.pages(inode) != PageState::None) else {
            return;
        };
        match timeout(INVALIDATE_TIMEOUT, file.attr_placed()).await {
            Ok(Ok(attr)) => state.revalidate_pages(&attr).await,
            // It is gone, or the metaserver is: nobody knows.
            Ok(Err(_)) | Err(_) => {
                state.inodes.set_page_state(inode, PageState::Mixed);
                state.invalidate_pages(inode).await;
            }
        }
    }

    /// Drops attributes, also of an inode of which the kernel has not taken notice yet.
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

    /// Has names looked up again, one directory after the other. Those in directories that this
    /// mount is changing come later: a thread that waits for the lock of one can not be killed, and nobody unmounts meanwhile.
    fn invalidate_dentries(&self, mut names: Names, action: DentryAction) -> JoinHandle<()> {
        if let Some(state) = self.state.upgrade() {
            let is_busy = |(parent, _): &(INodeNo, _)| {
                let dir = state.inodes.inode(*parent);
                state.busy_dirs.contains(dir)
            };
            let (busy_dirs, free) = names.into_iter().partition(is_busy);
            names = free;
            self.defer_dentries(busy_dirs, action.clone());
        }
        let notifier = self.notifier.clone();
        self.runtime.spawn_blocking(move || {
            for (parent, name) in names {
                let name = OsStr::from_bytes(&name);
                let dropped = match &action {
                    DentryAction::Remove { .. } => notifier.inval_entry(parent, name),
                    DentryAction::Expire => notifier.expire_entry(parent, name),
                };
                if let Err(error) = dropped {
                    // Above all that it is no directory any more, or that the mount has ended.
                    tracing::debug!("cannot invalidate a dentry in {parent}: {error}");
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
            let (invalidator, action) = (self.clone(), action.clone());
            self.runtime.spawn(async move {
                if let Some(state) = invalidator.state.upgrade() {
                    state.busy_dirs.cleared(state.inodes.inode(parent)).await;
                    invalidator.invalidate_dentries(names, action);
                }
            });
        }
    }

    /// The same of one directory, until it is done or the directory is locked by a request that may wait for others to be told,
    /// who may wait for us: then it is done when that has ended.
    pub async fn invalidate_dentries_in(
        &self,
        state: &MountState,
        dir: InodeId,
        names: Names,
        action: DentryAction,
    ) {
        let mut dropping = self.invalidate_dentries(names, action);
        let begun = Instant::now();
        while timeout(RETRY_INTERVAL, &mut dropping).await.is_err() {
            if state.busy_dirs.contains(dir) || begun.elapsed() > INVALIDATE_TIMEOUT {
                return;
            }
        }
    }

    /// The same of names that others have changed. If that has to wait, so do paths through the directory ([`MountState::wait_for_stale_dentries`]).
    async fn remove_dentries(&self, state: &MountState, dir: InodeId, names: Names) {
        let mark = Arc::new(OnceLock::new());
        let _mark = mark.clone();
        self.invalidate_dentries_in(state, dir, names, DentryAction::Remove { _mark })
            .await;
        if Arc::strong_count(&mark) > 1 && state.permissions.kernel_checks() {
            mark.get_or_init(|| state.stale_dirs.mark(dir, None));
            self.invalidate_attrs(state, dir).await;
        }
    }

    /// Drops everything: these names, listings, and the attributes of all inodes.
    async fn invalidate_all(&self, state: &MountState, known: &KnownNames) {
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

impl Watcher for Invalidator {
    fn changed(&self, changes: Changes) -> Doing<'_> {
        Box::pin(async move {
            let Some(state) = self.state.upgrade() else {
                return;
            };
            for inode in &changes.inodes {
                // The pages first: the kernel is to find new ones when it hears of a new length.
                self.invalidate_changed_pages(&state, *inode).await;
                self.invalidate_attrs(&state, *inode).await;
            }
            let mut dirs: HashMap<InodeId, Names> = HashMap::new();
            for (dir, name) in changes.names {
                if name == SEARCH_RIGHT {
                    state.recheck_search_permission(dir).await;
                    // Once more, as when all has changed.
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
                self.remove_dentries(&state, dir, names).await;
            }
        })
    }

    fn changed_here(&self, own: &[OwnChange]) {
        let Some(state) = self.state.upgrade() else {
            return;
        };
        for change in own {
            if let Some((from, to)) = change.contents {
                state.inodes.handle_written(change.inode, from, to);
            }
            state.invalidate_attrs(change.inode);
            if state.dir_cache.handle_changed(change.inode) {
                // The kernel knows by itself that the listing is old, unless whoever changed it was killed before the answer.
                let (state, dir) = (state.clone(), change.inode);
                self.runtime
                    .spawn(async move { state.invalidate_pages(dir).await });
            }
        }
    }

    fn forgotten(&self, names: KnownNames) {
        let Some(state) = self.state.upgrade() else {
            return;
        };
        state.inodes.handle_dentries_evicted();
        let of_dir = |(dir, names): (InodeId, Vec<Box<[u8]>>)| {
            let parent = state.inodes.number(dir);
            names.into_iter().map(move |name| (parent, name.into()))
        };
        self.invalidate_dentries(
            names.into_iter().flat_map(of_dir).collect(),
            DentryAction::Expire,
        );
    }

    fn all_changed(&self, names: KnownNames) -> Doing<'_> {
        Box::pin(async move {
            let Some(state) = self.state.upgrade() else {
                return;
            };
            self.invalidate_all(&state, &names).await;
            // Once more, when everybody has taken up what was answered before: that would count again.
            let again = self.clone();
            self.runtime.spawn(async move {
                sleep(REPLY_GRACE).await;
                again.invalidate_all(&state, &names).await;
            });
        })
    }
}
