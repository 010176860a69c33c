//! Space usage of directory trees.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::client::namespace::walk::{Step, Walk, WalkDir, WalkEntry};
use crate::meta::unexpected;
use quarry_common::error::{Code, Result};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::owners::{Owners, TASKS_MAX, Task};
use quarry_common::wire::meta::{FileKind, Read, ReadReply};
use std::collections::{BTreeMap, HashSet};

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
        let attr = self.stat(path).await?;
        let view = self.view();
        let dir = attr.inode;
        match self.read(Read::Usage { view, dir }).await {
            Err(error) if error.code == Code::NotSupported => {
                self.add_up(WalkEntry::top(path, attr)).await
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

    /// Adds up the tree at `path` by owner, in a walk on the metaservers. The directory itself does not count.
    #[doc(hidden)]
    pub async fn usage_by_owner(&self, path: &[u8]) -> Result<Owners> {
        let mut all = Owners::default();
        let top = self.stat(path).await?;
        let after = (top.kind == FileKind::Directory).then(Vec::new);
        let mut by_shard = BTreeMap::from([(
            top.inode.shard(),
            vec![Task {
                inode: top.inode,
                after,
            }],
        )]);
        while let Some(mut next) = by_shard.last_entry() {
            let keep = next.get().len().saturating_sub(TASKS_MAX);
            let tasks = if keep == 0 { next.remove() } else { next.get_mut().split_off(keep) };
            let view = self.view();
            let ReadReply::Owners(part) = self.read(Read::Owners { view, tasks }).await? else {
                return Err(unexpected("usage by owner"));
            };
            all.denied += part.denied;
            for (uid, share) in part.shares {
                all.shares.entry(uid).or_default().add(share);
            }
            for task in part.rest {
                by_shard.entry(task.inode.shard()).or_default().push(task);
            }
        }
        Ok(all)
    }

    #[inline(never)]
    fn add_up(&self, top: WalkEntry) -> BoxFuture<'_, Result<Usage>> {
        Box::pin(async move {
            let mut usage = Usage::default();
            let mut seen = HashSet::new();
            let mut walk = Walk::new(WalkDir::new(self, top));
            while let Some(step) = walk.next().await {
                let entry = match step {
                    Step::Entry(entry) => entry?,
                    Step::Leave(_, listed) => {
                        listed?;
                        continue;
                    }
                };
                let attr = &entry.attr;
                if attr.kind == FileKind::Directory {
                    usage.directories += 1;
                    walk.enter(WalkDir::new(self, entry));
                } else if attr.links == 1 || seen.insert(attr.inode) {
                    usage.files += 1;
                    usage.bytes += match attr.kind {
                        FileKind::File => attr.size,
                        _ => 0,
                    };
                }
            }
            Ok(usage)
        })
    }
}
