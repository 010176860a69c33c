//! Makes read-only directories writable for the duration of a restore, which an ordinary user needs in order to move
//! entries in and out of them.

use crate::client::Client;
use crate::tree::reopen_directory;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind, SetAttr};

/// Directories that were made writable, with their real modes.
#[derive(Default)]
pub(super) struct Reopened(Vec<(InodeId, u16)>);

impl Reopened {
    /// Makes `attr` writable for its owner if it is a read-only directory.
    pub(super) async fn open(&mut self, client: &Client, attr: &Attr) -> Result<()> {
        if attr.kind == FileKind::Directory && reopen_directory(client, attr).await? {
            self.0.push((attr.inode, attr.mode));
        }
        Ok(())
    }

    /// Gives the directories their modes back, also after a failure.
    pub(super) async fn close(self, client: &Client) -> Result<()> {
        for (inode, mode) in self.0 {
            let set = SetAttr {
                mode: Some(mode),
                ..SetAttr::default()
            };
            match client.set_attr_inode(inode, set).await {
                Err(error) if error.code == Code::Stale => {}
                set => _ = set?,
            }
        }
        Ok(())
    }
}

/// Removes a tree, including the caller's own read-only directories.
pub(super) async fn remove_own_tree(client: &Client, path: &[u8]) -> Result<()> {
    match client.remove_tree(path).await {
        Err(error) if error.code == Code::AccessDenied => {}
        removed => return removed.map(drop),
    }
    let mut remaining = vec![client.lstat(path).await?];
    while let Some(attr) = remaining.pop() {
        if attr.kind != FileKind::Directory {
            continue;
        }
        reopen_directory(client, &attr).await?;
        let mut entries = client.list(attr.inode, true);
        // The second removal reports a directory that cannot be listed.
        while let Ok(Some(entry)) = entries.next().await {
            remaining.extend(entry.attr.filter(|attr| attr.kind == FileKind::Directory));
        }
    }
    client.remove_tree(path).await.map(drop)
}
