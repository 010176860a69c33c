//! Gives the target a name for anything but a directory: by a rename, a hard link or a copy.

use super::{Entry, Replay};
use crate::client::fsck::Unreadable;
use crate::client::namespace::dir::Content;
use crate::client::namespace::{if_found, shown};
use crate::file::progress::Progress;
use crate::tree::local::Mismatch;
use crate::tree::{LinkAction, TransferEvent, path_of};
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::wire::meta::{Attr, FileKind, NodeKind, Op};

impl Replay {
    pub(super) async fn add_file(&self, entry: Entry) -> Result<()> {
        let added = Box::pin(self.add_name(&entry)).await;
        added.map_err(|error| error.context(shown(&entry.path)))
    }

    async fn add_name(&self, entry: &Entry) -> Result<()> {
        let inode = entry.attr.inode;
        let shard = entry.parent.shard();
        let there = self.existing(entry).await?;
        let kept = self.counterparts.get(&inode);
        match kept {
            Some(kept)
                if there
                    .as_ref()
                    .is_some_and(|there| there.inode == kept.target.inode) =>
            {
                return Ok(());
            }
            Some(kept) if kept.has_one_name() => return self.rename(kept, entry).await,
            Some(kept) if kept.target.inode.shard() == shard => {
                if kept.is_modified {
                    self.narrow(kept, true).await?;
                }
                return self.link(kept.target.inode, entry, there).await;
            }
            _ if entry.attr.links <= 1 => return self.copy(entry, there).await.map(drop),
            _ => {}
        }
        match self.links.action_for((inode, shard)).await {
            LinkAction::Link(first) => self.link(first, entry, there).await,
            LinkAction::Copy(mut first) => {
                if let Some(arrivals) = &self.arrivals
                    && let Some(copy) = Box::pin(arrivals.counterpart(inode, shard)).await?
                {
                    *first = Some(copy);
                    return self.link(copy, entry, there).await;
                }
                if kept.is_some()
                    || *lock(&self.first_shards).entry(inode).or_insert(shard) != shard
                {
                    self.transfer
                        .warn(path_of(&entry.path), vec![Mismatch::hard_link()]);
                }
                *first = Some(self.copy(entry, there).await?);
                Ok(())
            }
        }
    }

    async fn link(&self, inode: InodeId, entry: &Entry, there: Option<Attr>) -> Result<()> {
        let client = &self.writer.client;
        match there {
            Some(there) if there.inode == inode => return Ok(()),
            Some(_) => client.unlink_in(entry.parent, &entry.name).await?,
            None => {}
        }
        // An earlier attempt may have begun to copy the file under this name.
        if let Some(partial) = self.partial_name(entry).filter(|_| entry.may_exist) {
            if_found(client.unlink_in(entry.parent, &partial).await)?;
        }
        client
            .link_in(inode, entry.parent, &entry.name)
            .await
            .map(drop)
    }

    /// Whether a promotion leaves the file `there` as it is, because it can be read and its old version cannot.
    pub(super) async fn keeps_readable(
        &self,
        path: &[u8],
        old: &Attr,
        there: &Attr,
    ) -> Result<bool> {
        let keeps = self.writer.is_promoting
            && there.kind == FileKind::File
            && Unreadable::is_in(&self.source.client, old).await?
            && !Unreadable::is_in(&self.writer.client, there).await?;
        if keeps {
            let text = "not rolled back, because its data in the snapshot cannot be read: it may be newer, or partly updated";
            self.transfer
                .notify(TransferEvent::Warning(path_of(path), text));
        }
        Ok(keeps)
    }

    async fn copy(&self, entry: &Entry, there: Option<Attr>) -> Result<InodeId> {
        let copy = match there {
            // A file gets its name only when its contents are complete.
            Some(there) if Some(there.inode) != entry.replaces => there,
            Some(there)
                if self
                    .keeps_readable(&entry.path, &entry.attr, &there)
                    .await? =>
            {
                return Ok(there.inode);
            }
            there => {
                Progress::add(&self.transfer.progress().files, 1);
                Box::pin(self.create(entry, there.is_some())).await?
            }
        };
        self.copy_attributes(&entry.attr, &copy).await?;
        Ok(copy.inode)
    }

    async fn create(&self, entry: &Entry, replaces: bool) -> Result<Attr> {
        let attr = &entry.attr;
        let parent = entry.parent;
        let name = || entry.name.clone();
        let node = |kind| Op::MakeNode {
            parent,
            name: name(),
            mode: 0o600.into(),
            kind,
        };
        let op = match attr.kind {
            FileKind::File | FileKind::Directory => return self.copy_contents(entry).await,
            FileKind::Symlink => {
                let target = match &entry.content {
                    Some(Content::Target(target)) => target.clone(),
                    _ => self.source.client.read_link_inode(attr.inode).await?,
                };
                Op::Symlink {
                    parent,
                    name: name(),
                    target,
                    mtime: Some(attr.mtime),
                }
            }
            FileKind::Fifo => node(NodeKind::Fifo),
            FileKind::Socket => node(NodeKind::Socket),
            FileKind::CharDevice => node(NodeKind::CharDevice(attr.device)),
            FileKind::BlockDevice => node(NodeKind::BlockDevice(attr.device)),
        };
        let client = self.writer.owned_by(attr.uid, attr.gid);
        if replaces {
            client.unlink_in(parent, &entry.name).await?;
        }
        crate::context::attr_of(client.mutate_grouped(op).await?)
    }
}
