//! Recognizes local paths that lie on a mount of a cluster, so that a tree is never copied into itself.

use crate::client::Client;
use quarry_common::error::{Code, Result};
use quarry_common::ids::{ClusterId, InodeId};
use std::fs::File;
use std::path::Path;
use xattr::FileExt;

/// The unlisted attribute with which a mount identifies a file. The mount answers without asking the cluster.
const ORIGIN: &str = "system.quarry.mount.origin";

/// Returns the cluster and inode of an existing local path on any Quarry mount, following symbolic links. Returns `None`
/// for other file systems, and below `.snapshot`.
pub fn origin(path: &Path) -> Option<(ClusterId, InodeId)> {
    parse(&xattr::get_deref(path, ORIGIN).ok()??)
}

/// Like [`origin`] for an open file.
pub fn origin_of_file(file: &File) -> Option<(ClusterId, InodeId)> {
    parse(&file.get_xattr(ORIGIN).ok()??)
}

fn parse(value: &[u8]) -> Option<(ClusterId, InodeId)> {
    let (cluster, inode) = std::str::from_utf8(value).ok()?.split_once(' ')?;
    Some((cluster.parse().ok()?, InodeId(inode.parse().ok()?)))
}

impl Client {
    /// Returns the inode of an existing local path if it lies on a mount of this client's cluster.
    pub fn local_inode(&self, path: &Path) -> Option<InodeId> {
        let (cluster, inode) = origin(path)?;
        (cluster == self.file().cluster).then_some(inode)
    }

    /// Whether `inode` is the directory `dir` or lies below it in the live file system.
    ///
    /// # Errors
    /// Errors reaching the cluster.
    pub async fn is_within(&self, inode: InodeId, dir: InodeId) -> Result<bool> {
        let live = self.live();
        let mut at = inode;
        while at != dir {
            let parent = match live.stat_inode(at).await {
                Err(error) if error.code == Code::Stale => return Ok(false),
                found => found?.parent,
            };
            if at == InodeId::ROOT || at == parent {
                return Ok(false);
            }
            at = parent;
        }
        Ok(true)
    }

    /// Whether a local path is, by way of a mount, the cluster's directory `dir` or lies below it. If the path does not
    /// exist, its nearest existing ancestor decides.
    ///
    /// # Errors
    /// Errors reaching the cluster.
    pub async fn contains_local(&self, dir: InodeId, path: &Path) -> Result<bool> {
        let existing = path.ancestors().find(|ancestor| ancestor.exists());
        match self.local_inode(existing.unwrap_or(Path::new("."))) {
            Some(inode) => self.is_within(inode, dir).await,
            None => Ok(false),
        }
    }
}
