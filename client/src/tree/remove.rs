//! Removes directory trees from the cluster.

use crate::client::Client;
use crate::client::namespace::{child_path, not_found, shown};
use crate::meta::list_op;
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::InodeId;
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{FileKind, Op, Snapshot, SnapshotChange};
use std::collections::HashSet;

/// Whether a server refused the operation, as opposed to a failure of the network or the cluster.
fn is_refusal(error: &Error) -> bool {
    matches!(error.kind(), Kind::Posix(_))
}

/// Whether another client has removed the entry or its directory.
fn is_gone(error: &Error) -> bool {
    matches!(error.code, Code::NotFound | Code::Stale)
}

/// Fails as the deletion of a held or locked snapshot would.
fn check_deletable(snapshot: &Snapshot) -> Result<()> {
    let name = shown(&snapshot.name);
    if let Some(hold) = snapshot.holds.first() {
        let hold = shown(hold.as_bytes());
        let text = format!(
            "snapshot '{name}' is held by '{hold}': wait until the hold is released, or release it with \
             'quarry snapshot hold --release DIR \"{name}\" \"{hold}\"'"
        );
        return Err(Error::new(Code::Busy, text));
    }
    if snapshot.locked_until > Nanos::now() {
        let text =
            format!("snapshot '{name}' is locked: 'quarry snapshot list DIR' shows until when");
        return Err(Error::new(Code::NotPermitted, text));
    }
    Ok(())
}

/// A directory that is being removed.
struct PendingDir {
    inode: InodeId,
    path: Vec<u8>,
    parent: InodeId,
    name: Vec<u8>,
    /// Whether its entries have been visited.
    emptied: bool,
    /// Why it could not be listed.
    unlisted: Option<Error>,
}

impl PendingDir {
    fn new(inode: InodeId, path: Vec<u8>, parent: InodeId, name: Vec<u8>) -> PendingDir {
        PendingDir {
            inode,
            path,
            parent,
            name,
            emptied: false,
            unlisted: None,
        }
    }

    fn remove_tree(&self, snapshots: bool) -> Op {
        Op::RemoveTree {
            parent: self.parent,
            name: self.name.clone(),
            snapshots,
        }
    }
}

impl Client {
    /// Recursively removes `path` and returns the number of entries removed. A superuser removes a tree in one
    /// operation, which counts as one entry. If the tree spans shards, that needs feature level 4.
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
    /// `NotFound` if `path` does not exist; `NotEmpty` if the tree has snapshots and `snapshots` is false; `Busy` or
    /// `NotPermitted` if one of them is held or locked. Nothing is removed then. Also errors reaching the cluster.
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
            let parent = found.parent.inode;
            let name = found.name;
            if attr.kind != FileKind::Directory {
                self.unlink(path).await?;
                return Ok(1);
            }
            let top = PendingDir::new(attr.inode, path.to_vec(), parent, name);
            self.remove_directory(top, snapshots, failed).await
        })
    }

    /// Like [`Client::remove_tree`], for the directory `inode` with a name in `parent`.
    pub(crate) async fn remove_tree_in(
        &self,
        parent: InodeId,
        name: &[u8],
        inode: InodeId,
    ) -> Result<()> {
        let top = PendingDir::new(inode, name.to_vec(), parent, name.to_vec());
        let mut first = None;
        self.remove_directory(top, false, &mut |error| {
            first = first.take().or(Some(error))
        })
        .await?;
        first.map_or(Ok(()), Err)
    }

    async fn remove_directory(
        &self,
        top: PendingDir,
        snapshots: bool,
        failed: &mut (dyn FnMut(Error) + Send),
    ) -> Result<u64> {
        let path = &top.path.clone();
        let is_superuser = match self.mutate(top.remove_tree(snapshots)).await {
            Ok(_) => return Ok(1),
            // The tree spans shards, and the cluster is below feature level 4.
            Err(error) if error.code == Code::NotSupported => true,
            Err(error) if matches!(error.code, Code::NotPermitted | Code::AccessDenied) => false,
            Err(error) => return Err(error.context(shown(path))),
        };
        let checked = self.check_snapshots(top.inode, snapshots).await;
        checked.map_err(|error| error.context(shown(path)))?;
        let removed = self.remove_all(top, snapshots, is_superuser, failed).await;
        removed.map_err(|error| error.context(shown(path)))
    }

    /// Removes a directory and everything in it, deepest first. A superuser descends only where the tree spans shards.
    async fn remove_all(
        &self,
        top: PendingDir,
        snapshots: bool,
        is_superuser: bool,
        failed: &mut (dyn FnMut(Error) + Send),
    ) -> Result<u64> {
        let mut removed = 0;
        // The directories that cannot be emptied.
        let mut kept = HashSet::new();
        let mut stack = vec![top];
        while let Some(mut dir) = stack.pop() {
            if !dir.emptied {
                // The caller has tried this for the top.
                if is_superuser && !stack.is_empty() {
                    match self.mutate(dir.remove_tree(snapshots)).await {
                        Err(error) if error.code == Code::NotSupported => {}
                        Err(error) if is_gone(&error) => continue,
                        whole => {
                            whole?;
                            removed += 1;
                            continue;
                        }
                    }
                }
                dir.emptied = true;
                let mut below = Vec::new();
                let (count, all) = self.empty(&mut dir, &mut below, failed).await?;
                removed += count;
                if !all {
                    kept.insert(dir.inode);
                }
                // It is removed after its subdirectories.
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

    /// Unlinks a directory's entries, except for subdirectories, which are added to `below`. Returns the number
    /// removed, and whether all of them are gone.
    async fn empty(
        &self,
        dir: &mut PendingDir,
        below: &mut Vec<PendingDir>,
        failed: &mut (dyn FnMut(Error) + Send),
    ) -> Result<(u64, bool)> {
        let mut removed = 0;
        let mut all = true;
        let mut names = Vec::new();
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
                Some(entry) if entry.kind == FileKind::Directory => {
                    let path = child_path(&dir.path, &entry.name);
                    below.push(PendingDir::new(entry.inode, path, dir.inode, entry.name));
                }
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

    /// Refuses a tree whose snapshots would stop its removal halfway: any snapshot, or with `deletes` one that is held
    /// or locked.
    async fn check_snapshots(&self, top: InodeId, deletes: bool) -> Result<()> {
        // Nothing can be removed from a directory that the caller may not enter.
        let is_closed = |error: &Error| error.code == Code::AccessDenied || is_gone(error);
        let mut dirs = match self.settled(top).await {
            Err(error) if is_closed(&error) => return Ok(()),
            dirs => dirs?,
        };
        dirs.retain(|settled| settled.snapshots);
        if !deletes && !dirs.is_empty() {
            let text = "this directory or a subdirectory has snapshots: delete them first, or use 'quarry rm -r --snapshots'";
            return Err(Error::new(Code::NotEmpty, text));
        }
        for settled in dirs {
            match self.snapshots_of(settled.dir).await {
                Err(error) if is_closed(&error) => {}
                all => all?.iter().try_for_each(check_deletable)?,
            }
        }
        Ok(())
    }

    async fn delete_snapshots(&self, dir: InodeId) -> Result<()> {
        for snapshot in self.snapshots_of(dir).await? {
            self.change_snapshot(&snapshot, SnapshotChange::Delete)
                .await?;
        }
        Ok(())
    }

    /// Unlinks names in a directory. Returns the number removed, and whether all of them are gone.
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
        let list = list_op(names.iter().map(unlink).collect());
        match self.mutate(list).await {
            Ok(_) => return Ok((names.len() as u64, true)),
            // One unlink was refused, but the others may succeed.
            Err(error) if is_refusal(&error) => {}
            Err(error) => return Err(error),
        }
        let mut removed = 0;
        let mut all = true;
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
