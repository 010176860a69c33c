//! Space usage of directory trees.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::meta::unexpected;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{FileKind, Read, ReadReply};
use std::collections::HashSet;

/// Totals for a directory tree, as returned by [`Client::usage`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Total size of the files in bytes.
    pub bytes: u64,
    /// Number of entries other than directories.
    pub files: u64,
    /// Number of directories.
    pub directories: u64,
    /// Total size in bytes of the deleted files that can still be restored.
    pub removed: u64,
}

impl Client {
    /// Returns the totals for the tree at `path`. Live trees have counters; a tree in a snapshot is walked and added
    /// up.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub async fn usage(&self, path: &[u8]) -> Result<Usage> {
        let dir = self.stat(path).await?.inode;
        let view = self.view();
        match self.read(Read::Usage { view, dir }).await {
            Err(error) if error.code == Code::NotSupported => {
                let sum = self.add_up(dir).await;
                sum.map_err(|error| error.context(shown(path)))
            }
            Ok(ReadReply::Usage {
                bytes,
                files,
                directories,
                removed,
            }) => Ok(Usage {
                bytes,
                files,
                directories,
                removed,
            }),
            Ok(_) => Err(unexpected("usage totals")),
            Err(error) => Err(error.context(shown(path))),
        }
    }

    async fn add_up(&self, top: InodeId) -> Result<Usage> {
        let (mut usage, mut stack, mut seen) = (Usage::default(), vec![top], HashSet::new());
        while let Some(dir) = stack.pop() {
            let mut entries = self.list(dir, true);
            while let Some(entry) = entries.next().await? {
                if entry.kind == FileKind::Directory {
                    usage.directories += 1;
                    stack.push(entry.inode);
                    continue;
                }
                let Some(attr) = entry.attr else { continue };
                if attr.links == 1 || seen.insert(attr.inode) {
                    usage.files += 1;
                    usage.bytes += match attr.kind {
                        FileKind::File => attr.size,
                        _ => 0,
                    };
                }
            }
        }
        Ok(usage)
    }
}
