//! Restores into a Quarry cluster, either the source cluster or another one.

use super::Destination;
use crate::format::contents::Contents;
use crate::format::entry::{Entry, Node};
use crate::repository::blobs::Blobs;
use quarry_client::{Client, PublishOptions, escaped, is_upload_retryable};
use quarry_common::acl::ACCESS;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind, NodeKind, SetAttr, SetTime, XattrMode};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Number of retries for an upload that lost its session.
const REPEATS: u32 = 3;

/// A file with these bits runs as its owner, or its group.
const SET_IDS: u16 = 0o6000;

/// A cluster. Owners come back if an admin does it.
pub struct Cluster {
    client: Client,
    owners: AtomicBool,
}

/// A destination directory.
#[derive(Clone)]
pub struct Folder {
    inode: InodeId,
    /// The entries that it had before the restore.
    there: Arc<HashMap<Vec<u8>, Attr>>,
}

impl Cluster {
    /// As the client's user.
    pub fn new(client: Client) -> Cluster {
        Cluster {
            client,
            owners: AtomicBool::new(true),
        }
    }

    /// Creates or opens the root directory of the restore.
    ///
    /// # Errors
    /// `NotDirectory`; those of the cluster.
    pub async fn top(&self, path: &[u8]) -> Result<Folder> {
        match self.client.stat(path).await {
            Err(error) if error.code == Code::NotFound => {
                Ok(new(&self.client.mkdir(path, 0o700).await?))
            }
            there => self.enter(&there?).await,
        }
    }

    /// Returns the parent directory for restoring a single entry to `to`. Renames `entry` unless `to` is an existing
    /// directory.
    ///
    /// # Errors
    /// `NotFound`; those of the cluster.
    pub async fn new_name(&self, to: &[u8], entry: &mut Entry) -> Result<Folder> {
        let place = self.client.resolve_parent(to).await?;
        match place.attr {
            Some(attr) if attr.kind == FileKind::Directory => self.enter(&attr).await,
            _ => {
                entry.name = place.name;
                self.enter(&place.parent).await
            }
        }
    }

    /// Opens an existing directory.
    async fn enter(&self, attr: &Attr) -> Result<Folder> {
        let mut there = HashMap::new();
        let mut entries = self.client.list(attr.inode, true);
        while let Some(entry) = entries.next().await? {
            there.extend(entry.attr.map(|attr| (entry.name, attr)));
        }
        Ok(Folder {
            inode: attr.inode,
            there: Arc::new(there),
        })
    }

    /// Returns the existing entry of this name, which must match the backup.
    async fn there(&self, parent: &Folder, entry: &Entry) -> Result<Option<Attr>> {
        match parent.there.get(&entry.name) {
            Some(there) => self.same(there.clone(), entry).await.map(Some),
            None => Ok(None),
        }
    }

    /// Returns the created entry. Accepts a matching one that an in-flight request of an interrupted restore created.
    async fn made(&self, made: Result<Attr>, parent: &Folder, entry: &Entry) -> Result<Attr> {
        match made {
            Err(error) if error.code == Code::Exists => {
                let there = self.client.lookup(parent.inode, &entry.name).await?;
                self.same(there, entry).await
            }
            made => made,
        }
    }

    /// Returns `there` if it matches the backup, and `Exists` otherwise.
    async fn same(&self, there: Attr, entry: &Entry) -> Result<Attr> {
        let is_same = match &entry.node {
            Node::File { len, .. } => (there.size, there.mtime) == (*len, entry.mtime),
            Node::Symlink(target) if there.kind == FileKind::Symlink => {
                self.client.read_link_inode(there.inode).await? == *target
            }
            _ => true,
        };
        match is_same && there.kind == entry.attr().kind {
            true => Ok(there),
            false => Err(exists(entry)),
        }
    }

    /// Sets mode, times and owner: in this order, since a new owner takes the set-id bits away, and only an admin's name another.
    async fn set(&self, made: &Attr, entry: &Entry) -> Result<()> {
        let set = SetAttr {
            mode: (made.kind != FileKind::Symlink).then_some(entry.mode),
            mtime: Some(SetTime::To(entry.mtime)),
            ..SetAttr::default()
        };
        let is_other = (made.uid, made.gid) != (entry.uid, entry.gid);
        if is_other && self.owners.load(Ordering::Relaxed) {
            let with_owner = SetAttr {
                uid: Some(entry.uid),
                gid: Some(entry.gid),
                ..set.clone()
            };
            match self.client.set_attr_inode(made.inode, with_owner).await {
                Err(error) if error.code == Code::NotPermitted => {
                    if self.owners.swap(false, Ordering::Relaxed) {
                        tracing::warn!(
                            "ownership is not restored: only an admin can change a file's owner"
                        );
                    }
                }
                set => return set.map(drop),
            }
        }
        // It would run as somebody else than it did.
        let is_program = is_other && made.kind != FileKind::Directory;
        let mode = set.mode.map(|mode| match is_program {
            true => mode & !SET_IDS,
            false => mode,
        });
        let set = SetAttr { mode, ..set };
        self.client.set_attr_inode(made.inode, set).await.map(drop)
    }

    async fn set_xattrs(&self, inode: InodeId, entry: &Entry) -> Result<()> {
        for (name, value) in &entry.xattrs {
            let client = &self.client;
            let set = client.set_xattr_inode(inode, name, value, XattrMode::Set);
            set.await?;
        }
        Ok(())
    }
}

fn new(made: &Attr) -> Folder {
    Folder {
        inode: made.inode,
        there: Arc::default(),
    }
}

/// Whether something has an access control list that the backup has not: from the directory that it was made in.
fn inherits(made: &Attr, entry: &Entry) -> bool {
    made.has_acl && !entry.xattrs.iter().any(|(name, _)| name == ACCESS)
}

fn exists(entry: &Entry) -> Error {
    let name = escaped(&entry.name);
    let text =
        format!("{name}: already exists and differs from the backup; a restore never overwrites");
    Error::new(Code::Exists, text)
}

impl Destination for Cluster {
    type Folder = Folder;

    async fn folder(&self, parent: &Folder, entry: &Entry) -> Result<Folder> {
        if let Some(there) = self.there(parent, entry).await? {
            return self.enter(&there).await;
        }
        let made = self.client.mkdir_in(parent.inode, &entry.name, 0o700);
        let made = made.await;
        let is_new = made.is_ok();
        let made = self.made(made, parent, entry).await?;
        match is_new {
            true => {
                // What is made in it would have them as well.
                self.client.remove_inherited_acls(&made).await?;
                Ok(new(&made))
            }
            false => self.enter(&made).await,
        }
    }

    async fn has_others(&self, folder: &Folder, names: &HashSet<&[u8]>) -> Result<bool> {
        let mut there = folder.there.keys();
        Ok(there.any(|name| !names.contains(&name[..])))
    }

    async fn file(
        &self,
        parent: &Folder,
        entry: &Entry,
        blobs: &Arc<Blobs>,
        contents: &Contents,
    ) -> Result<()> {
        let options = PublishOptions {
            // Not before it has its owner.
            mode: (entry.mode & !SET_IDS).into(),
            mtime: Some(entry.mtime),
            replace: false,
            xattrs: entry.xattrs.clone(),
            progress: None,
        };
        let mut made = self.there(parent, entry).await?;
        let is_new = made.is_none();
        let mut repeats = 0;
        let made = loop {
            if let Some(made) = made {
                break made;
            }
            let reader = blobs.file(contents).await?;
            let client = &self.client;
            let published = client.publish_at(parent.inode, &entry.name, reader, &options);
            made = match published.await {
                Err(error) if is_upload_retryable(&error) && repeats < REPEATS => None,
                published => Some(self.made(published, parent, entry).await?),
            };
            repeats += 1;
        };
        let inherits = is_new && inherits(&made, entry);
        if inherits {
            self.client.remove_inherited_acls(&made).await?;
        }
        let is_same = (made.uid, made.gid, made.mode) == (entry.uid, entry.gid, entry.mode);
        if is_same && !inherits {
            return Ok(());
        }
        self.set(&made, entry).await?;
        // A new owner takes the capabilities of a program away.
        self.set_xattrs(made.inode, entry).await
    }

    async fn other(&self, parent: &Folder, entry: &Entry) -> Result<()> {
        let (client, name) = (&self.client, &entry.name);
        let there = self.there(parent, entry).await?;
        let is_new = there.is_none();
        let made = match (there, &entry.node) {
            (Some(there), _) => Ok(there),
            (None, Node::Symlink(target)) => client.symlink_in(target, parent.inode, name).await,
            (None, node) => {
                let kind = match node {
                    Node::Socket => NodeKind::Socket,
                    Node::CharDevice(device) => NodeKind::CharDevice(*device),
                    Node::BlockDevice(device) => NodeKind::BlockDevice(*device),
                    _ => NodeKind::Fifo,
                };
                let made = client.make_node_in(parent.inode, name, entry.mode, kind);
                made.await
            }
        };
        let made = self.made(made, parent, entry).await?;
        if is_new && inherits(&made, entry) {
            self.client.remove_inherited_acls(&made).await?;
        }
        self.set_xattrs(made.inode, entry).await?;
        self.set(&made, entry).await
    }

    async fn link(
        &self,
        (folder, name): &(Folder, Vec<u8>),
        parent: &Folder,
        entry: &Entry,
    ) -> Result<()> {
        let first = self.client.lookup(folder.inode, name).await?.inode;
        let linked = self.client.link_in(first, parent.inode, &entry.name);
        match linked.await {
            Err(error) if error.code == Code::Exists => {
                let there = self.client.lookup(parent.inode, &entry.name).await?;
                match there.inode == first {
                    true => Ok(()),
                    false => Err(exists(entry)),
                }
            }
            linked => linked.map(drop),
        }
    }

    async fn finish(&self, folder: &Folder, entry: &Entry) -> Result<()> {
        let made = self.client.stat_inode(folder.inode).await?;
        // Now: what was made in it would have inherited its lists.
        self.set_xattrs(folder.inode, entry).await?;
        self.set(&made, entry).await
    }
}
