//! Moves directories into place, and creates and fills the new ones.

use super::{Entry, Replay};
use crate::client::namespace::dir::Detail;
use crate::client::namespace::shown;
use crate::client::namespace::walk::{Listing, Step, Walk, WalkDir, WalkEntry};
use crate::context::attr_of;
use quarry_common::error::{Error, Result};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::sync::lock;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{Attr, FileKind, Op};
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::{JoinError, JoinSet};

/// A new directory. Every task that adds a name shares it, and the last one sets its attributes.
struct Unfinished {
    source: Attr,
    target: InodeId,
}

/// The entries that a new directory needs.
struct Filling {
    entries: WalkDir,
    directory: Arc<Unfinished>,
    is_empty: bool,
}

impl Listing for Filling {
    type Entry = (Entry, Arc<Unfinished>);

    async fn next(&mut self) -> Result<Option<Self::Entry>> {
        let found = self.entries.next_detailed().await?.transpose()?;
        Ok(found.map(
            |(
                WalkEntry {
                    path, name, attr, ..
                },
                content,
            )| {
                let entry = Entry {
                    parent: self.directory.target,
                    name,
                    path,
                    attr,
                    content,
                    may_exist: !self.is_empty,
                    replaces: None,
                };
                (entry, self.directory.clone())
            },
        ))
    }
}

fn joined(result: std::result::Result<Result<()>, JoinError>) -> Result<()> {
    result.map_err(|error| Error::bug("a mirror task failed").with_source(error))?
}

impl Replay {
    pub(super) async fn fill_top(self: Arc<Self>) -> Result<()> {
        let source = self.source.client.stat_inode(self.source.dir).await?;
        let target = self.writer.client.stat_inode(self.writer.dir).await?;
        self.restrict(&source, &target).await?;
        let top = self.filling(b"", source, &target).await?;
        self.fill(top, None).await
    }

    pub(super) async fn add_tree(self: Arc<Self>, entry: Entry) -> Result<()> {
        match self.add_directory(&entry).await? {
            Some(new) => self.fill(new, None).await,
            None => Ok(()),
        }
    }

    /// Returns `None` if the directory has moved here with its contents.
    async fn add_directory(&self, entry: &Entry) -> Result<Option<Filling>> {
        let named = |error: Error| error.context(shown(&entry.path));
        let target = match (
            self.counterparts.get(&entry.attr.inode),
            self.existing(entry).await?,
        ) {
            (Some(_), Some(_)) => return Ok(None),
            (Some(moved), None) => {
                return self
                    .rename(moved, entry)
                    .await
                    .map(|()| None)
                    .map_err(named);
            }
            (None, Some(there)) => there,
            (None, None) => {
                let op = Op::MkdirInShard {
                    parent: entry.parent,
                    name: entry.name.clone(),
                    mode: 0o700.into(),
                    shard: self.shard_for(entry),
                };
                attr_of(self.writer.client.mutate(op).await.map_err(named)?)?
            }
        };
        if self.is_rollback() {
            lock(&self.recreated).push(entry.attr.inode);
        }
        self.filling(&entry.path, entry.attr.clone(), &target)
            .await
            .map(Some)
    }

    /// Directories that share a shard in the source share one in the target, so that hard links between them work.
    fn shard_for(&self, entry: &Entry) -> ShardId {
        if entry.attr.inode.shard() == entry.attr.parent.shard() {
            return entry.parent.shard();
        }
        let [own, from, to] = [entry.attr.inode, self.source.dir, self.writer.dir]
            .map(|inode| i64::from(inode.shard().0));
        ShardId((own - from + to).rem_euclid(self.shard_count.into()) as u32)
    }

    async fn filling(&self, path: &[u8], source: Attr, target: &Attr) -> Result<Filling> {
        let is_empty = target.size == 0;
        if is_empty && target.mode & 0o077 == 0 {
            // Otherwise each entry would inherit them.
            self.writer.client.remove_inherited_acls(target).await?;
        }
        Ok(Filling {
            entries: WalkDir::with_detail(
                &self.source.client,
                WalkEntry::top(path, source.clone()),
                Detail::Extents,
            ),
            directory: Arc::new(Unfinished {
                source,
                target: target.inode,
            }),
            is_empty,
        })
    }

    /// Fills a tree. A subdirectory gets a task of its own while listings are free.
    fn fill(
        self: Arc<Self>,
        top: Filling,
        listing: Option<OwnedSemaphorePermit>,
    ) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let mut walk = Walk::new(top);
            let mut tasks = JoinSet::new();
            while let Some(step) = walk.next().await {
                std::iter::from_fn(|| tasks.try_join_next()).try_for_each(joined)?;
                match step {
                    Step::Entry((entry, _)) if entry.attr.kind == FileKind::Directory => {
                        match (
                            self.add_directory(&entry).await?,
                            self.listings.clone().try_acquire_owned(),
                        ) {
                            (Some(new), Ok(listing)) => {
                                drop(tasks.spawn(self.clone().fill(new, Some(listing))))
                            }
                            (Some(new), Err(_)) => walk.enter(new),
                            (None, _) => {}
                        }
                    }
                    Step::Entry((entry, directory)) => {
                        let slots = self.admit(&entry.attr).await?;
                        let replay = self.clone();
                        tasks.spawn(async move {
                            replay.add_file(entry).await?;
                            drop(slots);
                            replay.release(directory).await
                        });
                    }
                    Step::Leave(filled, listed) => {
                        listed?;
                        self.release(filled.directory).await?;
                    }
                }
            }
            drop(listing);
            while let Some(result) = tasks.join_next().await {
                joined(result)?;
            }
            Ok(())
        })
    }

    async fn release(&self, directory: Arc<Unfinished>) -> Result<()> {
        let Some(Unfinished { source, target }) = Arc::into_inner(directory) else {
            return Ok(());
        };
        self.copy_attributes(&source, &self.writer.client.stat_inode(target).await?)
            .await
    }
}
