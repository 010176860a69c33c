//! Taking back what the kernel was told, when others change it.
//!
//! The kernel believes names and attributes for long only where the metaserver would tell of changes ([`Core::beliefs`]). What it
//! does with these notifications was read in fs/fuse of Linux 6.18, and tried:
//!
//! - Attributes are dropped without a lock, and an answer that is on its way does not bring them back. But an inode that is on
//!   its way itself is not known yet.
//! - A name is dropped under the lock of its directory. Whoever makes, moves or removes something there holds it until the
//!   metaserver has answered, and so does who changes the directory itself.
//! - What is mounted below a name that is dropped is taken away with it, so names that may still be right only expire. For the
//!   same reason the whole cache is never dropped at once (`FUSE_NOTIFY_INC_EPOCH`), after which a process may besides not
//!   find out where it is.

use crate::core::Core;
use crate::inodes::{Pages, WAKES_WITHIN};
use fuser::{INodeNo, Notifier};
use quarry_client::{Doing, Names as KnownNames, OwnChange, Watcher};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Changes, SEARCH_RIGHT};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// How soon it is looked again whether the kernel knows an inode, or whose lock a name waits for.
const LOOK_AGAIN: Duration = Duration::from_millis(1);

/// Nobody waits longer for a name to be dropped, which it will be when its directory is free, or for a look at an open file.
pub const PATIENCE: Duration = Duration::from_millis(300);

/// Pages that are being read or written are waited for so long: who writes them out may wait for others to be told, who may
/// wait for us.
pub const PAGES_PATIENCE: Duration = Duration::from_millis(300);

/// Directories that this mount is changing, and which the kernel has locked therefore.
#[derive(Debug, Default)]
pub struct Busy {
    dirs: Mutex<HashMap<InodeId, u32>>,
    freed: Notify,
}

/// Directories are being changed until this is dropped.
#[derive(Debug)]
pub struct Changing<'a> {
    busy: &'a Busy,
    dirs: [Option<InodeId>; 2],
}

impl Busy {
    fn dirs(&self) -> MutexGuard<'_, HashMap<InodeId, u32>> {
        self.dirs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One directory, or two, are being changed by a request of the kernel.
    pub fn begin(&self, one: InodeId, other: Option<InodeId>) -> Changing<'_> {
        let dirs = [Some(one), other];
        for dir in dirs.iter().flatten() {
            *self.dirs().entry(*dir).or_default() += 1;
        }
        Changing { busy: self, dirs }
    }

    fn contains(&self, dir: InodeId) -> bool {
        self.dirs().contains_key(&dir)
    }

    /// Waits until a directory is changed by no request any more.
    async fn free(&self, dir: InodeId) {
        loop {
            let freed = self.freed.notified();
            tokio::pin!(freed);
            freed.as_mut().enable();
            if !self.contains(dir) {
                return;
            }
            freed.await;
        }
    }
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        let mut dirs = self.busy.dirs();
        for dir in self.dirs.iter().flatten() {
            if let Some(count) = dirs.get_mut(dir) {
                *count -= 1;
                if *count == 0 {
                    dirs.remove(dir);
                    self.busy.freed.notify_waiters();
                }
            }
        }
    }
}

/// Names in directories as the kernel numbers them.
type Names = Vec<(INodeNo, Vec<u8>)>;

/// The kernel, as one who is told of changes.
#[derive(Clone)]
pub struct Kernel {
    core: Weak<Core>,
    notifier: Notifier,
    runtime: Handle,
}

impl Kernel {
    /// Of a mount.
    pub fn new(core: Weak<Core>, notifier: Notifier, runtime: Handle) -> Kernel {
        Kernel {
            core,
            notifier,
            runtime,
        }
    }

    /// Has names looked up again when they are used next, as soon as their directories are free.
    pub fn look_up_again(&self, names: Names) {
        if !names.is_empty() {
            self.drop_names(names, false);
        }
    }

    /// Drops the pages of a file or directory that is open, if others have changed its contents.
    async fn drop_old_pages(&self, core: &Core, inode: InodeId) {
        if core.dir_cache.handle_changed(inode) {
            core.drop_pages(inode).await;
        }
        let open = core.client.shared_if_open(inode);
        let Some(file) = open.filter(|_| core.inodes.pages(inode) != Pages::None) else {
            return;
        };
        match timeout(PATIENCE, file.attr_placed()).await {
            Ok(Ok(attr)) => core.fit_pages(&attr).await,
            // It is gone, or the metaserver is: nobody knows.
            Ok(Err(_)) | Err(_) => {
                core.inodes.note_pages(inode, Pages::Mixed);
                core.drop_pages(inode).await;
            }
        }
    }

    /// Drops attributes, also of an inode of which the kernel has not taken notice yet.
    async fn drop_attributes(&self, core: &Core, inode: InodeId) {
        let number = core.inodes.number(inode);
        core.inodes.note_believed(inode, None);
        loop {
            match self.notifier.inval_attributes(number) {
                Ok(false) if core.inodes.is_told_lately(inode) => sleep(LOOK_AGAIN).await,
                Ok(_) => return,
                Err(error) => return tracing::debug!("inode {inode}: {error}"),
            }
        }
    }

    /// Has names looked up again, one directory after the other; `are_wrong` if they lead elsewhere by now. Those in directories that this
    /// mount is changing come later: a thread that waits for the lock of one can not be killed, and nobody unmounts meanwhile.
    fn drop_names(&self, mut names: Names, are_wrong: bool) -> JoinHandle<()> {
        if let Some(core) = self.core.upgrade() {
            let is_busy = |(parent, _): &(INodeNo, _)| {
                let dir = core.inodes.inode(*parent);
                core.busy.contains(dir)
            };
            let (busy, free) = names.into_iter().partition(is_busy);
            names = free;
            self.drop_names_later(busy, are_wrong);
        }
        let notifier = self.notifier.clone();
        self.runtime.spawn_blocking(move || {
            for (parent, name) in names {
                let name = OsStr::from_bytes(&name);
                let dropped = match are_wrong {
                    true => notifier.inval_entry(parent, name),
                    false => notifier.expire_entry(parent, name),
                };
                if let Err(error) = dropped {
                    // Above all that it is no directory any more, or that the mount has ended.
                    tracing::debug!("a name in {parent}: {error}");
                }
            }
        })
    }

    fn drop_names_later(&self, names: Names, are_wrong: bool) {
        let mut dirs: HashMap<INodeNo, Names> = HashMap::new();
        for (parent, name) in names {
            dirs.entry(parent).or_default().push((parent, name));
        }
        for (parent, names) in dirs {
            let kernel = self.clone();
            self.runtime.spawn(async move {
                if let Some(core) = kernel.core.upgrade() {
                    core.busy.free(core.inodes.inode(parent)).await;
                    kernel.drop_names(names, are_wrong);
                }
            });
        }
    }

    /// The same of one directory, until it is done or the directory is locked by a request that may wait for others to be told,
    /// who may wait for us: then it is done when that has ended.
    pub async fn drop_names_in(&self, core: &Core, dir: InodeId, names: Names, are_wrong: bool) {
        let mut dropping = self.drop_names(names, are_wrong);
        let begun = Instant::now();
        while timeout(LOOK_AGAIN, &mut dropping).await.is_err() {
            if core.busy.contains(dir) || begun.elapsed() > PATIENCE {
                return;
            }
        }
    }

    /// Drops everything: these names, listings, and the attributes of all inodes.
    async fn drop_all(&self, core: &Core, known: &KnownNames) {
        let notifier = self.notifier.clone();
        let inodes = core.inodes.all().into_iter();
        let numbers: Vec<INodeNo> = inodes.map(|inode| core.inodes.number(inode)).collect();
        let attributes = self.runtime.spawn_blocking(move || {
            for number in numbers {
                if let Err(error) = notifier.inval_attributes(number) {
                    return tracing::debug!("inode {number}: {error}");
                }
            }
        });
        for dir in core.dir_cache.claimed() {
            self.drop_old_pages(core, dir).await;
        }
        for (dir, names) in known {
            let parent = core.inodes.number(*dir);
            let names = names.iter().map(|name| (parent, name.to_vec())).collect();
            self.drop_names_in(core, *dir, names, false).await;
        }
        if let Err(error) = attributes.await {
            tracing::warn!("what the kernel believes was not dropped: {error}");
        }
    }
}

impl Watcher for Kernel {
    fn changed(&self, changes: Changes) -> Doing<'_> {
        Box::pin(async move {
            let Some(core) = self.core.upgrade() else {
                return;
            };
            for inode in &changes.inodes {
                // The pages first: the kernel is to find new ones when it hears of a new length.
                self.drop_old_pages(&core, *inode).await;
                self.drop_attributes(&core, *inode).await;
            }
            let mut dirs: HashMap<InodeId, Names> = HashMap::new();
            for (dir, name) in changes.names {
                if name == SEARCH_RIGHT {
                    core.check_search_right(dir).await;
                    // Once more, as when all has changed.
                    let core = core.clone();
                    self.runtime.spawn(async move {
                        sleep(WAKES_WITHIN).await;
                        core.check_search_right(dir).await;
                    });
                    continue;
                }
                let parent = core.inodes.number(dir);
                dirs.entry(dir).or_default().push((parent, name));
            }
            for (dir, names) in dirs {
                self.drop_old_pages(&core, dir).await;
                self.drop_names_in(&core, dir, names, true).await;
            }
        })
    }

    fn changed_here(&self, own: &[OwnChange]) {
        let Some(core) = self.core.upgrade() else {
            return;
        };
        for change in own {
            if let Some((from, to)) = change.contents {
                core.inodes.handle_written(change.inode, from, to);
            }
            core.forget_attributes(change.inode);
            if core.dir_cache.handle_changed(change.inode) {
                // The kernel knows by itself that the listing is old, unless whoever changed it was killed before the answer.
                let (core, dir) = (core.clone(), change.inode);
                self.runtime
                    .spawn(async move { core.drop_pages(dir).await });
            }
        }
    }

    fn forgotten(&self, names: KnownNames) {
        let Some(core) = self.core.upgrade() else {
            return;
        };
        core.inodes.handle_names_taken();
        let of_dir = |(dir, names): (InodeId, Vec<Box<[u8]>>)| {
            let parent = core.inodes.number(dir);
            names.into_iter().map(move |name| (parent, name.into()))
        };
        self.drop_names(names.into_iter().flat_map(of_dir).collect(), false);
    }

    fn all_changed(&self, names: KnownNames) -> Doing<'_> {
        Box::pin(async move {
            let Some(core) = self.core.upgrade() else {
                return;
            };
            self.drop_all(&core, &names).await;
            // Once more, when everybody has taken up what was answered before: that would count again.
            let again = self.clone();
            self.runtime.spawn(async move {
                sleep(WAKES_WITHIN).await;
                again.drop_all(&core, &names).await;
            });
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_busy_while_any_request_changes_it() {
        let busy = Busy::default();
        let (one, other) = (InodeId(1), InodeId(2));
        let first = busy.begin(one, Some(other));
        let second = busy.begin(one, Some(one));
        drop(first);
        assert!(busy.contains(one) && !busy.contains(other));
        drop(second);
        assert!(!busy.contains(one));
    }
}
