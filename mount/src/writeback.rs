//! Connects the request handlers to the write-back cache of `-o writeback`.
//!
//! A handler asks the cache first, and takes its usual path if there is no answer. Without the
//! option, every function here returns at once. The cache answers "not here" to a change only after the caller's earlier
//! changes are committed, so every handler that changes the cluster must ask it.
//!
//! No invalidation covers the cache's answers. The kernel may keep them for a few milliseconds,
//! and the cache returns a delegation only after that. So a recall never waits for a kernel lock.

use crate::fs::open::OpenFile;
use crate::fuse::errno::FsResult;
use crate::permissions::requester::Requester;
use crate::restart::entry::{Audience, SavedTree};
use crate::restart::journal::StoredJournal;
use crate::state::MountState;
use fuser::{Errno, INodeNo};
use quarry_client::{Author, Client, SharedFile, WritebackCache};
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::locks::LockMode;
use quarry_common::wire::meta::{Attr, FileKind, Lock, NewMode, Op, SetAttr};
use std::fs::File;
use std::sync::Arc;

/// An unlisted attribute of the mount's root, for `quarry umount`. Reading it makes the queue due.
/// The value is three numbers: the entries queued so far, those settled, and the losses.
pub const PROGRESS: &[u8] = b"system.quarry.mount.writeback";

/// An unlisted attribute of the mount's root. It describes the caller's lost changes, or everyone's for root, and exists
/// only if there are any. Removing it acknowledges them.
pub const LOSSES: &[u8] = b"system.quarry.mount.losses";

const SET_GID: u16 = 0o2000;

/// Keeps the queue entry of a new file open for more data, until it is dropped.
pub struct QueuedFile {
    cache: Arc<WritebackCache>,
    inode: InodeId,
}

impl Drop for QueuedFile {
    fn drop(&mut self) {
        self.cache.release(self.inode);
    }
}

impl MountState {
    /// Whether an inode is in a delegated tree, so that the metadata cache may be behind.
    pub fn is_delegated(&self, inode: InodeId) -> bool {
        (self.writeback.as_ref()).is_some_and(|cache| cache.contains(inode))
    }

    /// The predicted attributes of an inode, if the mount's user has the permissions `want`.
    pub async fn predicted(&self, inode: InodeId, want: u8) -> Result<Option<Attr>> {
        match &self.writeback {
            Some(cache) => cache.attr(&self.client, inode, want).await,
            None => Ok(None),
        }
    }

    /// The current attributes of an inode, including all changes that are not committed.
    pub async fn current_attr(&self, inode: InodeId) -> Result<Attr> {
        if let Some(attr) = self.predicted(inode, 0).await? {
            return Ok(attr);
        }
        let attr = self.client.stat_inode(inode).await?;
        self.with_pending_writes(attr).await
    }

    /// Looks up a name in a delegated directory.
    pub async fn lookup_delegated(&self, parent: InodeId, name: &[u8]) -> Result<Option<Attr>> {
        let Some(cache) = &self.writeback else {
            return Ok(None);
        };
        match cache.lookup(parent, name).await? {
            Some(inode) => self.current_attr(inode).await.map(Some),
            None => Ok(None),
        }
    }

    /// Queues a change as `client`, if it lies within a delegated tree.
    pub async fn queue(&self, client: &Client, op: impl FnOnce() -> Op) -> Result<Option<Attr>> {
        match &self.writeback {
            // Boxed, to keep the futures of all requests small.
            Some(cache) => Box::pin(cache.change(client, op())).await,
            None => Ok(None),
        }
    }

    /// Creates and opens a file in a delegated directory.
    pub async fn create_delegated(
        &self,
        client: &Client,
        place: (InodeId, &[u8]),
        mode: NewMode,
    ) -> Result<Option<(Arc<SharedFile>, Attr, QueuedFile)>> {
        let Some(cache) = &self.writeback else {
            return Ok(None);
        };
        let Some(attr) = Box::pin(cache.create(client, place, mode)).await? else {
            return Ok(None);
        };
        let queued = QueuedFile {
            cache: cache.clone(),
            inode: attr.inode,
        };
        // It stays unused until the file is handed over.
        let file = self.client.shared_file(&attr)?;
        Ok(Some((file, attr, queued)))
    }

    /// Sets the attributes of a delegated inode.
    pub async fn setattr_delegated(
        &self,
        requester: Requester,
        inode: InodeId,
        set: SetAttr,
    ) -> Result<Option<Attr>> {
        if !self.is_delegated(inode) {
            return self.commit_queue(requester.uid).await.map(|()| None);
        }
        let is_chown = set.uid.is_some() || set.gid.is_some();
        if is_chown && self.permissions.only_kernel_checks() {
            // Whether this bit survives depends on groups that are not sent to the cluster.
            let attr = self.predicted(inode, 0).await?;
            if attr.is_some_and(|attr| attr.kind == FileKind::File && attr.mode & SET_GID != 0) {
                return self.hand_over_for(requester, inode).await.map(|()| None);
            }
        }
        let client = self.permissions.client(&self.client, requester);
        self.queue(&client, || Op::SetAttr { inode, set }).await
    }

    /// Prepares an inode for a read that only the usual path has. See
    /// [`WritebackCache::hand_over`].
    pub async fn hand_over(&self, inode: InodeId) -> Result<()> {
        match &self.writeback {
            Some(cache) => cache.hand_over(inode, false).await,
            None => Ok(()),
        }
    }

    /// Prepares an inode for a change that only the usual path has.
    pub async fn hand_over_for(&self, requester: Requester, inode: InodeId) -> Result<()> {
        let author = self.permissions.author(requester.uid);
        match &self.writeback {
            Some(cache) => cache.hand_over_for(author, inode).await,
            None => Ok(()),
        }
    }

    /// Waits until the queued changes of a local user are committed.
    pub async fn commit_queue(&self, uid: u32) -> Result<()> {
        match &self.writeback {
            Some(cache) => cache.commit(self.permissions.author(uid)).await,
            None => Ok(()),
        }
    }

    /// Commits a user's queued changes before the locks on `file` that satisfy `is_released` are released. Only a writer
    /// is told of a failure.
    pub async fn commit_before_unlock(
        &self,
        uid: u32,
        file: &SharedFile,
        is_released: impl Fn(&Lock) -> bool,
    ) -> Result<()> {
        let mut locks = if self.writeback.is_some() { file.held_locks() } else { Vec::new() };
        locks.retain(is_released);
        if locks.is_empty() {
            return Ok(());
        }
        let is_writer = locks.iter().any(|lock| lock.mode == LockMode::Exclusive);
        let committed = self.commit_queue(uid).await;
        if is_writer { committed } else { Ok(()) }
    }

    /// Waits until the queued changes of a local user and those of an inode are committed.
    pub async fn sync_queue(&self, uid: u32, inode: InodeId) -> Result<()> {
        match &self.writeback {
            Some(cache) => cache.sync(self.permissions.author(uid), inode).await,
            None => Ok(()),
        }
    }

    /// Syncs a directory. The mount's root stands in for syncfs(2), so it waits for all users, and tells root of
    /// everyone's failures.
    pub async fn fsyncdir(&self, uid: u32, number: INodeNo) -> FsResult<()> {
        if let Some(cache) = self.writeback.as_ref().filter(|_| number == INodeNo::ROOT) {
            let synced = cache.sync_all().await;
            if self.concerned_author(uid).is_none() {
                synced?;
            }
        }
        Ok(self.sync_queue(uid, self.inodes.inode(number)).await?)
    }

    /// The author whose losses concern a local user, or `None` for all.
    fn concerned_author(&self, uid: u32) -> Option<Author> {
        Some(self.permissions.author(uid)).filter(|author| *author != Author::default())
    }

    /// The value of [`LOSSES`].
    pub fn losses(&self, uid: u32) -> FsResult<Vec<u8>> {
        let cache = self.writeback.as_ref().ok_or(Errno::ENODATA)?;
        let losses = cache.losses(self.concerned_author(uid));
        if losses.is_empty() {
            return Err(Errno::ENODATA.into());
        }
        Ok(losses.join("\n").into_bytes())
    }

    /// Removes [`LOSSES`].
    pub fn acknowledge_losses(&self, uid: u32) -> FsResult<()> {
        let cache = self.writeback.as_ref().ok_or(Errno::ENODATA)?;
        for loss in cache.acknowledge(self.concerned_author(uid)) {
            tracing::warn!("uid {uid} has acknowledged that {loss}");
        }
        Ok(())
    }

    /// Stops the users of a tree in which a process of an earlier release has lost changes.
    pub fn inherit_loss(&self, tree: &SavedTree, audience: &Audience) {
        if let Some(cache) = &self.writeback {
            for uid in tree.uninformed(audience) {
                let cause = "an earlier process of this mount did not commit them".to_owned();
                cache.record_loss(self.permissions.author(uid.0), cause);
            }
        }
    }

    /// Stops the writer of a file whose buffered data has ended with the previous process.
    pub fn handle_writes_lost(&self, open: &OpenFile) {
        if let Some(cache) = &self.writeback {
            let cause = format!(
                "the mount's process ended with unsynced writes to inode {}",
                open.file.inode()
            );
            cache.record_loss(self.permissions.author(open.opener), cause);
        }
    }

    /// Commits the queue in the store of the previous process, and takes over its losses.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn replay_journal(&self, store: &File) -> Result<()> {
        if let Some(cache) = &self.writeback {
            let (journal, entries) = StoredJournal::open(store)?;
            Box::pin(cache.replay(Arc::new(journal), entries)).await;
        }
        Ok(())
    }

    /// The value of [`PROGRESS`].
    pub fn writeback_progress(&self) -> Option<Vec<u8>> {
        let progress = self.writeback.as_ref()?.hurry();
        let text = format!(
            "{} {} {}",
            progress.queued, progress.settled, progress.losses
        );
        Some(text.into_bytes())
    }
}
