//! Connects the request handlers to the write-back cache of `-o writeback`.
//!
//! A handler asks the cache first, and takes its usual path if there is no answer. Without the
//! option, every function here returns at once.
//!
//! No invalidation covers the cache's answers. The kernel may keep them for a few milliseconds,
//! and the cache returns a delegation only after that. So a recall never waits for a kernel lock.

use crate::fuse::errno::FsResult;
use crate::permissions::requester::Requester;
use crate::state::MountState;
use fuser::INodeNo;
use quarry_client::{Client, SharedFile, TreeAtRisk, WritebackCache};
use quarry_common::error::Result;
use quarry_common::ids::{InodeId, Uid};
use quarry_common::wire::meta::{Attr, FileKind, NewMode, Op, SetAttr};
use std::sync::Arc;

/// An unlisted attribute of the mount's root, for `quarry umount`. Reading it makes the queue due.
/// The value is three numbers: the entries queued so far, those settled, and the losses.
pub const PROGRESS: &[u8] = b"system.quarry.mount.writeback";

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
            return Ok(None);
        }
        let is_chown = set.uid.is_some() || set.gid.is_some();
        if is_chown && self.permissions.only_kernel_checks() {
            // Whether this bit survives depends on groups that are not sent to the cluster.
            let attr = self.predicted(inode, 0).await?;
            if attr.is_some_and(|attr| attr.kind == FileKind::File && attr.mode & SET_GID != 0) {
                return self.hand_over(inode, true).await.map(|()| None);
            }
        }
        let client = self.permissions.client(&self.client, requester);
        self.queue(&client, || Op::SetAttr { inode, set }).await
    }

    /// Prepares an inode for an operation that only the usual path has. See
    /// [`WritebackCache::hand_over`].
    pub async fn hand_over(&self, inode: InodeId, is_for_change: bool) -> Result<()> {
        match &self.writeback {
            Some(cache) => cache.hand_over(inode, is_for_change).await,
            None => Ok(()),
        }
    }

    /// Waits for the queue if a file is in a delegated tree, and reports a loss in its tree.
    pub async fn sync_delegated(&self, user: Uid, inode: InodeId) -> FsResult<()> {
        let Some(cache) = &self.writeback else {
            return Ok(());
        };
        if cache.contains(inode) {
            cache.flush().await?;
        }
        Ok(cache.check_for(Some(user), Some(inode))?)
    }

    /// Waits for the queue, and reports a loss in the directory's tree. The mount's root reports
    /// every loss, so that `sync MOUNTPOINT` can stand in for syncfs(2).
    pub async fn fsyncdir(&self, user: Uid, number: INodeNo) -> FsResult<()> {
        let Some(cache) = &self.writeback else {
            return Ok(());
        };
        cache.flush().await?;
        let dir = (number != INodeNo::ROOT).then(|| self.inodes.inode(number));
        Ok(cache.check_for(Some(user), dir)?)
    }

    /// Reports a tree of an earlier process as one that has lost changes.
    pub fn inherit_loss(&self, tree: TreeAtRisk) {
        if let Some(cache) = &self.writeback {
            cache.inherit_loss(tree);
        }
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
