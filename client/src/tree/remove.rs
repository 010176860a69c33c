//! Removes directory trees from the cluster.

use crate::client::Client;
use crate::client::namespace::{child_path, not_found, shown};
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::InodeId;
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{FileKind, Op, SnapshotChange};
use std::collections::HashSet;

/// Whether a server refused something, and not the network or the cluster as a whole.
fn is_refusal(error: &Error) -> bool {
    matches!(error.kind(), Kind::Posix(_))
}

/// Whether what was to be removed, or the directory that it was in, is there no more: somebody else did it.
fn is_gone(error: &Error) -> bool {
    matches!(error.code, Code::NotFound | Code::Stale)
}

/// A directory that is being removed.
struct PendingDir {
    inode: InodeId,
    path: Vec<u8>,
    parent: InodeId,
    name: Vec<u8>,
    /// Whether what could be removed of what is in it was.
    emptied: bool,
    /// Why it could not be listed.
    unlisted: Option<Error>,
}

impl Client {
    /// Recursively removes `path` and returns the number of entries removed. A superuser removes a whole tree in one
    /// operation, which counts as one entry.
    ///
    /// # Errors
    /// The first failure. All entries that can be removed are still removed.
    pub async fn remove_tree(&self, path: &[u8]) -> Result<u64> {
        let mut first = None;
        let failed = |error: Error| {
            first.get_or_insert(error);
        };
        let removed = self.remove_tree_with(path, false, failed).await?;
        first.map_or(Ok(removed), Err)
    }

    /// Like [`Client::remove_tree`], but passes each failure to `failed`. An entry that cannot be removed stays, along
    /// with its parent directories. With `snapshots`, the snapshots of the removed directories are deleted too.
    ///
    /// # Errors
    /// `NotFound` if `path` does not exist; `NotEmpty` if the tree has snapshots and `snapshots` is false; errors
    /// reaching the cluster.
    pub async fn remove_tree_with(
        &self,
        path: &[u8],
        snapshots: bool,
        mut failed: impl FnMut(Error) + Send,
    ) -> Result<u64> {
        self.remove_tree_with_boxed(path, snapshots, &mut failed)
            .await
    }

    #[inline(never)]
    fn remove_tree_with_boxed<'a>(
        &'a self,
        path: &'a [u8],
        snapshots: bool,
        failed: &'a mut (dyn FnMut(Error) + Send),
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let found = self.resolve(path, false).await?;
            let attr = found.attr.ok_or_else(|| not_found(path))?;
            let (parent, name) = (found.parent.inode, found.name);
            if attr.kind != FileKind::Directory {
                self.unlink(path).await?;
                return Ok(1);
            }
            let whole = Op::RemoveTree {
                parent,
                name: name.clone(),
                snapshots,
            };
            match self.mutate(whole).await {
                Ok(_) => return Ok(1),
                Err(error)
                    if matches!(
                        error.code,
                        Code::NotPermitted | Code::AccessDenied | Code::NotSupported
                    ) => {}
                Err(error) => return Err(error.context(shown(path))),
            }
            let top = PendingDir {
                inode: attr.inode,
                path: path.to_vec(),
                parent,
                name,
                emptied: false,
                unlisted: None,
            };
            if !snapshots && self.has_snapshots(attr.inode).await? {
                // Else all that is in it would go before this is said.
                let text = format!(
                    "{}: this directory or a subdirectory has snapshots: delete them first, or use 'quarry rm -r --snapshots'",
                    shown(path)
                );
                return Err(Error::new(Code::NotEmpty, text));
            }
            let removed = self.remove_all(top, snapshots, failed).await;
            removed.map_err(|error| error.context(shown(path)))
        })
    }

    /// Removes a directory and everything in it, names in lists, deepest first.
    async fn remove_all(
        &self,
        top: PendingDir,
        snapshots: bool,
        failed: &mut (dyn FnMut(Error) + Send),
    ) -> Result<u64> {
        let mut removed = 0;
        // In which something stays; so do those above them.
        let mut kept = HashSet::new();
        let mut stack = vec![top];
        while let Some(mut dir) = stack.pop() {
            if !dir.emptied {
                dir.emptied = true;
                let mut below = Vec::new();
                let (count, all) = self.empty(&mut dir, &mut below, failed).await?;
                removed += count;
                if !all {
                    kept.insert(dir.inode);
                }
                // Again after those in it.
                stack.push(dir);
                stack.append(&mut below);
                continue;
            }
            if kept.remove(&dir.inode) {
                kept.insert(dir.parent);
                continue;
            }
            let rmdir = Op::Rmdir {
                parent: dir.parent,
                name: dir.name,
            };
            let gone = match self.mutate(rmdir.clone()).await {
                Err(error) if snapshots && error.code == Code::NotEmpty => {
                    match self.delete_snapshots(dir.inode).await {
                        Ok(()) => self.mutate(rmdir).await,
                        Err(error) => Err(error),
                    }
                }
                gone => gone,
            };
            match gone {
                Ok(_) => removed += 1,
                Err(error) if is_gone(&error) => {}
                Err(error) if is_refusal(&error) => {
                    kept.insert(dir.parent);
                    let error = dir.unlisted.unwrap_or(error);
                    failed(error.context(shown(&dir.path)));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(removed)
    }

    /// Removes all names in a directory but those of directories, which go to `below`: how many, and whether none of them is there any
    /// more.
    async fn empty(
        &self,
        dir: &mut PendingDir,
        below: &mut Vec<PendingDir>,
        failed: &mut (dyn FnMut(Error) + Send),
    ) -> Result<(u64, bool)> {
        let (mut removed, mut all, mut names) = (0, true, Vec::new());
        let mut entries = self.list(dir.inode, false);
        loop {
            let entry = match entries.next().await {
                Err(error) if is_refusal(&error) => {
                    dir.unlisted = Some(error);
                    None
                }
                entry => entry?,
            };
            let is_last = entry.is_none();
            match entry {
                Some(entry) if entry.kind == FileKind::Directory => below.push(PendingDir {
                    inode: entry.inode,
                    path: child_path(&dir.path, &entry.name),
                    parent: dir.inode,
                    name: entry.name,
                    emptied: false,
                    unlisted: None,
                }),
                Some(entry) => names.push(entry.name),
                None => {}
            }
            if names.len() == LIST_OPS_MAX || (is_last && !names.is_empty()) {
                let names = std::mem::take(&mut names);
                let unlinked = self.unlink_all((dir.inode, &dir.path), names, failed);
                let (count, are_gone) = unlinked.await?;
                removed += count;
                all &= are_gone;
            }
            if is_last {
                return Ok((removed, all));
            }
        }
    }

    /// Whether a directory in a tree, or its top, is known to have any.
    async fn has_snapshots(&self, top: InodeId) -> Result<bool> {
        match self.settled(top).await {
            // Who may not look into it can remove it if it is empty: that is refused where it has some.
            Err(error) if error.code == Code::AccessDenied => Ok(false),
            all => Ok(all?.iter().any(|settled| settled.snapshots)),
        }
    }

    async fn delete_snapshots(&self, dir: InodeId) -> Result<()> {
        for snapshot in self.snapshots_of(dir).await? {
            self.change_snapshot(&snapshot, SnapshotChange::Delete)
                .await?;
        }
        Ok(())
    }

    /// Removes names in a directory: how many, and whether none of them is there any more.
    async fn unlink_all(
        &self,
        (parent, path): (InodeId, &[u8]),
        names: Vec<Vec<u8>>,
        failed: &mut (dyn FnMut(Error) + Send),
    ) -> Result<(u64, bool)> {
        let unlink = |name: &Vec<u8>| Op::Unlink {
            parent,
            name: name.clone(),
        };
        let list = Op::List {
            expectations: Vec::new(),
            ops: names.iter().map(unlink).collect(),
        };
        match self.mutate(list).await {
            Ok(_) => return Ok((names.len() as u64, true)),
            // One of them was: the others can go.
            Err(error) if is_refusal(&error) => {}
            Err(error) => return Err(error),
        }
        let (mut removed, mut all) = (0, true);
        for name in &names {
            match self.mutate(unlink(name)).await {
                Ok(_) => removed += 1,
                Err(error) if is_gone(&error) => {}
                Err(error) if is_refusal(&error) => {
                    all = false;
                    failed(error.context(shown(&child_path(path, name))));
                }
                Err(error) => return Err(error),
            }
        }
        Ok((removed, all))
    }
}
