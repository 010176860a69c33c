//! Frees temporary files when programs are done with them.
//!
//! - An `O_TMPFILE` file belongs to the mount's session. It is released when the kernel forgets its inode. The last
//!   close would be too early, because an `O_PATH` descriptor can still link or reopen the file.
//! - mkstemp(3) and unlink(2) make a temporary file that undelete would keep, with everything that is written to it
//!   later. A new file that is unlinked while it is open and still empty is therefore purged from undelete.

use crate::restart::entry::Entry;
use crate::restart::store::{Record, Store};
use quarry_client::Client;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::limits::UNNAMED_FILES_MAX;
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

/// The kernel reports a closed file asynchronously, within this time.
const FORGET_DELAY: Duration = Duration::from_secs(1);

/// The pause before a release is repeated after `-o timeout`.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A directory and a name in it.
type Name = (InodeId, Vec<u8>);

/// The temporary files of a mount.
pub struct TemporaryFiles {
    store: Arc<Store>,
    releaser: Arc<Releaser>,
    /// One permit for each unnamed file that the session may hold.
    slots: Arc<Semaphore>,
    /// The unnamed files whose inodes the kernel has.
    unnamed: Mutex<HashMap<InodeId, UnnamedFile>>,
    /// Files that are still open from their exclusive creation.
    new: Arc<Mutex<HashMap<Name, InodeId>>>,
}

struct Releaser {
    client: Client,
    runtime: Handle,
    /// The mounted directory.
    root: InodeId,
    in_progress: AtomicUsize,
}

/// An unnamed file of the session. Dropping it deletes the file.
pub struct UnnamedFile {
    releaser: Arc<Releaser>,
    parent: InodeId,
    inode: InodeId,
    /// `None` once the file has a name.
    slot: Option<OwnedSemaphorePermit>,
    _record: Record,
}

/// Registers a file as new until it is dropped.
pub struct NewFile {
    all: Arc<Mutex<HashMap<Name, InodeId>>>,
    name: Name,
    inode: InodeId,
}

impl TemporaryFiles {
    /// Creates the state for a mount of the directory `root`. Call this within the runtime.
    pub fn new(client: Client, root: InodeId, store: Arc<Store>) -> TemporaryFiles {
        TemporaryFiles {
            store,
            releaser: Arc::new(Releaser {
                client,
                runtime: Handle::current(),
                root,
                in_progress: AtomicUsize::new(0),
            }),
            slots: Arc::new(Semaphore::new(UNNAMED_FILES_MAX)),
            unnamed: Mutex::default(),
            new: Arc::default(),
        }
    }

    /// Reserves one of the session's unnamed files. Waits only for files that are closed already.
    ///
    /// # Errors
    /// `TooManyOpenFiles` if all are in use.
    pub async fn reserve(&self) -> Result<OwnedSemaphorePermit> {
        let acquiring = self.slots.clone().acquire_owned();
        tokio::pin!(acquiring);
        loop {
            match timeout(FORGET_DELAY, &mut acquiring).await {
                Ok(slot) => return Ok(slot.expect("the semaphore is never closed")),
                Err(_) if self.releaser.in_progress.load(Ordering::SeqCst) > 0 => {}
                Err(_) => {
                    let text = format!(
                        "this mount has reached its limit of {UNNAMED_FILES_MAX} open O_TMPFILE files: close or link some"
                    );
                    return Err(Error::new(Code::TooManyOpenFiles, text));
                }
            }
        }
    }

    /// Takes charge of an unnamed file that was created in `parent`.
    pub fn adopt(
        &self,
        slot: OwnedSemaphorePermit,
        parent: InodeId,
        inode: InodeId,
    ) -> UnnamedFile {
        UnnamedFile {
            releaser: self.releaser.clone(),
            parent,
            inode,
            slot: Some(slot),
            _record: self.store.add(&Entry::Unnamed { parent, inode }),
        }
    }

    /// Keeps an unnamed file until the kernel forgets it. Call this before the reply that names the inode.
    pub fn handle_reported(&self, file: UnnamedFile) {
        lock(&self.unnamed).insert(file.inode, file);
    }

    /// Records that an inode got a name.
    pub fn handle_linked(&self, inode: InodeId) {
        if let Some(mut file) = lock(&self.unnamed).remove(&inode) {
            file.slot = None;
        }
    }

    /// Deletes an inode that the kernel has forgotten, if it is an unnamed file.
    pub fn handle_forgotten(&self, inode: InodeId) {
        lock(&self.unnamed).remove(&inode);
    }

    /// Registers a file that was just created exclusively.
    pub fn handle_created(&self, parent: InodeId, name: &[u8], inode: InodeId) -> NewFile {
        let name = (parent, name.to_vec());
        lock(&self.new).insert(name.clone(), inode);
        let all = self.new.clone();
        NewFile { all, name, inode }
    }

    /// The inode of a name, if it is still open from its exclusive creation.
    pub fn find_new(&self, parent: InodeId, name: &[u8]) -> Option<InodeId> {
        lock(&self.new).get(&(parent, name.to_vec())).copied()
    }

    /// The inode of a name that is about to be unlinked, if it is a new file that is open and empty.
    pub async fn find_unwritten(&self, parent: InodeId, name: &[u8]) -> Option<InodeId> {
        let inode = lock(&self.new).remove(&(parent, name.to_vec()))?;
        let file = self.releaser.client.shared_if_open(inode)?;
        let attr = file.attr().await.ok()?;
        (attr.size == 0 && attr.links == 1).then_some(inode)
    }

    /// Purges a file from [`TemporaryFiles::find_unwritten`] in the background, once it is unlinked.
    pub fn purge(&self, parent: InodeId, name: &[u8], inode: InodeId) {
        let client = self.releaser.client.clone();
        let name = name.to_vec();
        self.releaser.runtime.spawn(async move {
            if let Err(error) = client.purge_deleted_in(parent, &name, inode).await {
                tracing::debug!("temporary file {inode} is kept for undelete: {error}");
            }
        });
    }
}

impl Releaser {
    async fn release(&self, mut dir: InodeId, inode: InodeId) -> Result<()> {
        loop {
            let Err(error) = self.client.release_unnamed(dir, inode).await else {
                return Ok(());
            };
            match error.code {
                Code::Unreachable | Code::UnknownOutcome | Code::Overloaded | Code::Changed => {
                    sleep(RETRY_INTERVAL).await;
                }
                // Feature level 1 needs a directory, and the file's own may have been removed.
                _ if dir != self.root => dir = self.root,
                _ => return Err(error),
            }
        }
    }
}

impl Drop for UnnamedFile {
    fn drop(&mut self) {
        let Some(slot) = self.slot.take() else {
            return;
        };
        let releaser = self.releaser.clone();
        let parent = self.parent;
        let inode = self.inode;
        releaser.in_progress.fetch_add(1, Ordering::SeqCst);
        self.releaser.runtime.spawn(async move {
            match releaser.release(parent, inode).await {
                Ok(()) => drop(slot),
                Err(error) => {
                    tracing::warn!("closed O_TMPFILE file {inode} stays until unmounting: {error}");
                    // It still counts towards the session's limit.
                    slot.forget();
                }
            }
            releaser.in_progress.fetch_sub(1, Ordering::SeqCst);
        });
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        let mut all = lock(&self.all);
        if all.get(&self.name) == Some(&self.inode) {
            all.remove(&self.name);
        }
    }
}
