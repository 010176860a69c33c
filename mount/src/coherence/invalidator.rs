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

use crate::coherence::dir_refs::Marked;
use crate::coherence::inodes::{Pages, WAKES_WITHIN};
use crate::state::Core;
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
const LOOK_AGAIN: Duration = Duration::from_millis(1);

/// Nobody waits longer for a name to be dropped, which it will be when its directory is free, or for a look at an open file.
pub const PATIENCE: Duration = Duration::from_millis(300);

/// Pages that are being read or written are waited for so long: who writes them out may wait for others to be told, who may
/// wait for us.
pub const PAGES_PATIENCE: Duration = Duration::from_millis(300);

/// Who may have a directory locked itself waits no longer for names in it to be dropped, which takes that lock.
const LOCKED_PATIENCE: Duration = Duration::from_millis(5);

/// Names in directories as the kernel numbers them.
type Names = Vec<(INodeNo, Vec<u8>)>;

/// Why names are taken from the kernel.
#[derive(Clone)]
pub enum Why {
    /// They may still be right.
    Doubted,
    /// They lead elsewhere by now. Held until they are dropped, with the mark of their directory if nobody waited for that.
    Wrong { _mark: Arc<OnceLock<Marked>> },
}

impl Core {
    /// Waits until the kernel has no wrong names in a directory, before it is told its attributes. Where it checks permissions it
    /// asks for those at each step of a path, and so no path leads through such a name.
    pub async fn wait_for_names(&self, dir: InodeId) {
        let (begun, mut patience) = (Instant::now(), LOCKED_PATIENCE);
        while self.outdated.contains(dir) && begun.elapsed() < patience {
            if self.busy.contains(dir) {
                // Another has it locked.
                patience = PATIENCE;
            }
            let _elapsed = timeout(LOOK_AGAIN, self.outdated.cleared(dir)).await;
        }
    }
}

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
            self.drop_names(names, Why::Doubted);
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

    /// Has names looked up again, one directory after the other. Those in directories that this
    /// mount is changing come later: a thread that waits for the lock of one can not be killed, and nobody unmounts meanwhile.
    fn drop_names(&self, mut names: Names, why: Why) -> JoinHandle<()> {
        if let Some(core) = self.core.upgrade() {
            let is_busy = |(parent, _): &(INodeNo, _)| {
                let dir = core.inodes.inode(*parent);
                core.busy.contains(dir)
            };
            let (busy, free) = names.into_iter().partition(is_busy);
            names = free;
            self.drop_names_later(busy, why.clone());
        }
        let notifier = self.notifier.clone();
        self.runtime.spawn_blocking(move || {
            for (parent, name) in names {
                let name = OsStr::from_bytes(&name);
                let dropped = match &why {
                    Why::Wrong { .. } => notifier.inval_entry(parent, name),
                    Why::Doubted => notifier.expire_entry(parent, name),
                };
                if let Err(error) = dropped {
                    // Above all that it is no directory any more, or that the mount has ended.
                    tracing::debug!("a name in {parent}: {error}");
                }
            }
        })
    }

    fn drop_names_later(&self, names: Names, why: Why) {
        let mut dirs: HashMap<INodeNo, Names> = HashMap::new();
        for (parent, name) in names {
            dirs.entry(parent).or_default().push((parent, name));
        }
        for (parent, names) in dirs {
            let (kernel, why) = (self.clone(), why.clone());
            self.runtime.spawn(async move {
                if let Some(core) = kernel.core.upgrade() {
                    core.busy.cleared(core.inodes.inode(parent)).await;
                    kernel.drop_names(names, why);
                }
            });
        }
    }

    /// The same of one directory, until it is done or the directory is locked by a request that may wait for others to be told,
    /// who may wait for us: then it is done when that has ended.
    pub async fn drop_names_in(&self, core: &Core, dir: InodeId, names: Names, why: Why) {
        let mut dropping = self.drop_names(names, why);
        let begun = Instant::now();
        while timeout(LOOK_AGAIN, &mut dropping).await.is_err() {
            if core.busy.contains(dir) || begun.elapsed() > PATIENCE {
                return;
            }
        }
    }

    /// The same of names that others have changed. If that has to wait, so do paths through the directory ([`Core::wait_for_names`]).
    async fn drop_wrong_names(&self, core: &Core, dir: InodeId, names: Names) {
        let mark = Arc::new(OnceLock::new());
        let _mark = mark.clone();
        self.drop_names_in(core, dir, names, Why::Wrong { _mark })
            .await;
        if Arc::strong_count(&mark) > 1 && core.rights.are_the_kernels() {
            mark.get_or_init(|| core.outdated.mark(dir, None));
            self.drop_attributes(core, dir).await;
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
            self.drop_names_in(core, *dir, names, Why::Doubted).await;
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
                self.drop_wrong_names(&core, dir, names).await;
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
        self.drop_names(names.into_iter().flat_map(of_dir).collect(), Why::Doubted);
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
