//! Keeps a name from reaching other machines before its data, and data from going where no name leads.

use crate::coherence::file::ranges::ALL;
use crate::fuse::errno::FsResult;
use crate::state::MountState;
use fuser::Errno;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind};
use std::time::Instant;

impl MountState {
    /// Whether `is_wanted` holds for an inode, or for a directory above it within the mount.
    async fn is_within(
        &self,
        mut inode: InodeId,
        is_wanted: impl Fn(InodeId) -> bool,
    ) -> Result<bool> {
        while !is_wanted(inode) {
            // The name of a directory changes less often than its attributes.
            let cached = self.inodes.place(inode).filter(|(parent, name)| {
                self.client
                    .metadata_cache_of(*parent)
                    .name(*parent, name, Instant::now())
                    == Some(Some(inode))
            });
            let parent = match cached {
                _ if inode == self.inodes.root() => inode,
                Some((parent, _)) => parent,
                None => self.parent_of(inode).await?,
            };
            if std::mem::replace(&mut inode, parent) == parent {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The directory of an inode, or the inode itself if it has none that the user can see.
    async fn parent_of(&self, inode: InodeId) -> Result<InodeId> {
        if let Some(attr) = self.predicted(inode, 0).await? {
            return Ok(attr.parent);
        }
        match self.client.stat_inode(inode).await {
            Err(error) if matches!(error.code, Code::Stale | Code::AccessDenied) => Ok(inode),
            found => Ok(found?.parent),
        }
    }

    /// Fails if the mount's root is in a tree that was removed in one step, as by a rollback of a directory above it.
    pub async fn check_root(&self) -> FsResult<()> {
        let mut inode = self.inodes.root();
        while inode != InodeId::ROOT {
            if inode.holds_removed_trees() {
                return Err(Errno::ENOENT.into());
            }
            let parent = Box::pin(self.parent_of(inode)).await?;
            if std::mem::replace(&mut inode, parent) == parent {
                break;
            }
        }
        Ok(())
    }

    /// Whether the only name of a file is in a tree that was removed in one step. A working directory can lead there.
    pub(super) async fn is_in_removed_tree(&self, file: &Attr) -> Result<bool> {
        Ok(file.links == 1
            && self
                .is_within(file.parent, InodeId::holds_removed_trees)
                .await?)
    }

    /// The open files that may have data which other machines cannot see.
    fn uncommitted_files(&self) -> Vec<InodeId> {
        let written = self
            .written_files()
            .into_iter()
            .filter(|file| !file.is_durable());
        written
            .map(|file| file.inode())
            .chain(self.maybe_mapped())
            .collect()
    }

    /// Commits the writes to a file, including those through a mapping.
    ///
    /// # Errors
    /// The file has lost writes, so it must not take the place of another.
    pub(super) async fn commit_file(&self, inode: InodeId) -> FsResult<()> {
        if self.may_have_dirty_pages(inode) {
            let writing = self.kernel.file(inode).invalidate(ALL);
            self.restart.unless_paused(writing).await;
        }
        let mut files = self.written_files();
        files.retain(|file| file.inode() == inode);
        for file in files {
            file.sync().await?;
            // A crash after the publication must not report these writes as lost.
            self.settle_all();
        }
        Ok(())
    }

    /// Like [`MountState::commit_file`], for all files below a directory.
    async fn commit_below(&self, dir: InodeId) -> FsResult<()> {
        for inode in self.uncommitted_files() {
            if self.is_within(inode, |above| above == dir).await? {
                self.commit_file(inode).await?;
            }
        }
        Ok(())
    }

    /// Commits the writes to the files in the directory of `file`.
    pub(super) async fn commit_beside(&self, file: &Attr) -> Result<()> {
        for other in self.written_files() {
            if self.parent_of(other.inode()).await? == file.parent {
                other.sync().await.ok();
            }
        }
        Ok(())
    }

    /// Commits the file or the tree that is about to be renamed.
    pub(super) async fn commit_named(&self, parent: InodeId, name: &[u8]) -> FsResult<()> {
        if self.mappable.is_empty() && self.written_files().iter().all(|file| file.is_durable()) {
            return Ok(());
        }
        let known = match self.lookup_delegated(parent, name).await? {
            None => self.cached_attr(parent, name)?,
            delegated => delegated,
        };
        let attr = match known {
            Some(attr) => attr,
            None => self.client.lookup(parent, name).await?,
        };
        match attr.kind {
            FileKind::Directory => self.commit_below(attr.inode).await,
            _ => self.commit_file(attr.inode).await,
        }
    }
}
