//! The operations that a sync needs from a tree, for the local file system and for the cluster.

use crate::client::Client;
use crate::client::namespace::dir::{Content, Detail};
use crate::client::namespace::shown;
use crate::client::namespace::walk::{WalkDir, WalkEntry};
use crate::tree::local::{self, Xattrs};
use crate::tree::xattrs::{self, is_acl, is_portable};
use crate::tree::{Transfer, local_error};
use quarry_common::byte_path;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::task;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind, SetAttr};
use std::ffi::OsStr;
use std::fs::{Metadata, Permissions};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// Where one of the two trees is.
#[derive(Clone)]
pub enum Side {
    Local,
    Cluster(Client),
}

/// A name in a directory, which may not exist. Local operations use the path, and the cluster uses the parent and name.
#[derive(Clone, Debug, Default)]
pub struct Place {
    pub path: Vec<u8>,
    pub parent: InodeId,
    pub name: Vec<u8>,
}

impl Place {
    /// The path, as a local path.
    pub fn local(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }

    fn failed(&self, doing: &'static str) -> impl Fn(io::Error) -> Error {
        move |error| local_error(self.local(), doing, error)
    }

    /// Adds the path to an error from the cluster.
    pub fn named(&self) -> impl Fn(Error) -> Error {
        move |error| error.context(shown(&self.path))
    }
}

/// An existing entry.
#[derive(Clone, Debug)]
pub struct Node {
    pub place: Place,
    pub attr: Attr,
    /// The device number of a local file system, or 0 in the cluster.
    pub file_system: u64,
    /// The contents that belong to `attr`, if the listing included them.
    pub(super) content: Option<Box<Content>>,
}

/// Identifies a file within one side.
pub type FileId = (u64, InodeId);

impl Node {
    /// An entry in the cluster.
    pub fn in_cluster(place: Place, attr: Attr) -> Node {
        Node {
            place,
            attr,
            file_system: 0,
            content: None,
        }
    }

    /// A local entry.
    pub fn on_disk(place: Place, meta: &Metadata) -> Node {
        let time = |seconds, nanos: i64| Nanos::from_parts(seconds, nanos as u32);
        // A file system without extended attributes fails to list them.
        let names: Vec<_> = xattr::list(place.local()).into_iter().flatten().collect();
        let attr = Attr {
            inode: InodeId(meta.ino()),
            kind: local::kind_of(meta).0,
            mode: (meta.mode() & 0o7777) as u16,
            uid: Uid(meta.uid()),
            gid: Gid(meta.gid()),
            size: meta.len(),
            links: u32::try_from(meta.nlink()).unwrap_or(u32::MAX),
            device: meta.rdev(),
            mtime: time(meta.mtime(), meta.mtime_nsec()),
            ctime: time(meta.ctime(), meta.ctime_nsec()),
            atime: time(meta.atime(), meta.atime_nsec()),
            has_xattrs: names.iter().any(|name| is_portable(name.as_bytes())),
            has_acl: names.iter().any(|name| is_acl(name.as_bytes())),
            ..Attr::default()
        };
        Node {
            place,
            attr,
            file_system: meta.dev(),
            content: None,
        }
    }

    /// The identity that all hard links to the file share.
    pub fn id(&self) -> FileId {
        (self.file_system, self.attr.inode)
    }

    /// Whether the entry is a directory.
    pub fn is_directory(&self) -> bool {
        self.attr.kind == FileKind::Directory
    }
}

impl Side {
    /// Whether this is the local file system.
    pub fn is_local(&self) -> bool {
        matches!(self, Side::Local)
    }

    /// Reads the attributes of a name, without following a symbolic link.
    pub async fn stat(&self, place: &Place) -> Result<Node> {
        match self {
            Side::Local => {
                let meta = place.local().symlink_metadata();
                let meta = meta.map_err(place.failed("stat"))?;
                Ok(Node::on_disk(place.clone(), &meta))
            }
            Side::Cluster(client) => {
                let attr = client.lookup(place.parent, &place.name).await;
                let attr = attr.map_err(place.named())?;
                Ok(Node::in_cluster(place.clone(), attr))
            }
        }
    }

    /// Reads the current attributes of an entry.
    pub async fn refresh(&self, node: &Node) -> Result<Node> {
        let Side::Cluster(client) = self else {
            return self.stat(&node.place).await;
        };
        let attr = client.stat_inode(node.attr.inode).await;
        let attr = attr.map_err(node.place.named())?;
        Ok(Node::in_cluster(node.place.clone(), attr))
    }

    /// Lists a directory in byte order of the names. It fails unless it has read every entry, because a missing entry
    /// would be taken for a deleted one.
    pub(super) async fn list(&self, directory: &Node, detail: Detail) -> Result<Vec<Node>> {
        let Side::Cluster(client) = self else {
            let place = directory.place.clone();
            let listed = task::spawn_blocking(move || list_local(&place)).await;
            return listed.map_err(|error| {
                Error::bug("a directory listing task failed").with_source(error)
            })?;
        };
        let top = WalkEntry::top(&directory.place.path, directory.attr.clone());
        let mut entries = WalkDir::with_detail(client, top, detail);
        let mut nodes = Vec::new();
        while let Some(entry) = entries.next_detailed().await? {
            let (entry, content) = entry?;
            local::local_name(&entry.name)?;
            let place = Place {
                path: entry.path,
                parent: directory.attr.inode,
                name: entry.name,
            };
            nodes.push(Node {
                content: content.map(Box::new),
                ..Node::in_cluster(place, entry.attr)
            });
        }
        Ok(nodes)
    }

    /// Returns the target of a symbolic link.
    pub async fn read_link(&self, Node { place, attr, .. }: &Node) -> Result<Vec<u8>> {
        match self {
            Side::Local => {
                let target = place.local().read_link().map_err(place.failed("read"))?;
                Ok(target.into_os_string().into_vec())
            }
            Side::Cluster(client) => {
                let target = client.read_link_inode(attr.inode).await;
                target.map_err(place.named())
            }
        }
    }

    /// Returns the extended attributes that `is_wanted` selects.
    pub async fn xattrs(
        &self,
        Node { place, attr, .. }: &Node,
        is_wanted: fn(&[u8]) -> bool,
    ) -> Result<Xattrs> {
        if !attr.has_xattrs {
            return Ok(Vec::new());
        }
        match self {
            Side::Local => xattrs::read_at(place.local(), is_wanted)
                .map_err(place.failed("read the extended attributes")),
            Side::Cluster(client) => {
                let xattrs = client.xattrs_inode(attr, is_wanted);
                xattrs.await.map_err(place.named())
            }
        }
    }

    /// Sets the permission bits.
    pub async fn set_mode(&self, Node { place, attr, .. }: &Node, mode: u16) -> Result<()> {
        let Side::Cluster(client) = self else {
            let set = std::fs::set_permissions(place.local(), Permissions::from_mode(mode.into()));
            return set.map_err(place.failed("set the mode"));
        };
        let set = SetAttr {
            mode: Some(mode),
            ..SetAttr::default()
        };
        let set = client.set_attr_inode(attr.inode, set).await;
        set.map(drop).map_err(place.named())
    }

    /// Creates a directory that its owner can fill. It gets its final mode when it is complete.
    pub async fn make_directory(&self, place: &Place, mode: u16) -> Result<Node> {
        let Side::Cluster(client) = self else {
            local::make_directory(place.local())?;
            return self.stat(place).await;
        };
        match client.mkdir_in(place.parent, &place.name, mode).await {
            Ok(attr) => Ok(Node::in_cluster(place.clone(), attr)),
            Err(error) if error.code == Code::Exists => {
                let existing = Some(self.stat(place).await?).filter(Node::is_directory);
                existing.ok_or_else(|| place.named()(error))
            }
            Err(error) => Err(place.named()(error)),
        }
    }

    /// Removes a file or an empty directory. One that is already gone is not an error.
    pub async fn remove(&self, node: &Node) -> Result<()> {
        let place = &node.place;
        let removed = match (self, node.is_directory()) {
            (Side::Local, true) => {
                std::fs::remove_dir(place.local()).map_err(place.failed("delete"))
            }
            (Side::Local, false) => {
                std::fs::remove_file(place.local()).map_err(place.failed("delete"))
            }
            (Side::Cluster(client), true) => {
                let removed = client.rmdir_in(place.parent, &place.name).await;
                removed.map_err(place.named())
            }
            (Side::Cluster(client), false) => {
                let removed = client.unlink_in(place.parent, &place.name).await;
                removed.map_err(place.named())
            }
        };
        match removed {
            Err(error) if error.code == Code::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Makes `place` a hard link to `file`, replacing any entry. Returns false if the file system cannot link them.
    pub async fn link(&self, file: &Node, place: &Place, transfer: &Transfer) -> Result<bool> {
        if let Side::Cluster(client) = self {
            let linked = transfer.link(client, file.attr.inode, (place.parent, &place.name));
            return match linked.await {
                Err(error) if error.code == Code::CrossDevice => Ok(false),
                linked => linked.map(|()| true).map_err(place.named()),
            };
        }
        match local::link(file.place.local(), place.local(), true) {
            Err(error) if local::is_link_unsupported(&error) => Ok(false),
            linked => linked.map(|()| true),
        }
    }
}

fn list_local(directory: &Place) -> Result<Vec<Node>> {
    let mut nodes = Vec::new();
    for entry in directory
        .local()
        .read_dir()
        .map_err(directory.failed("list"))?
    {
        let entry = entry.map_err(directory.failed("list"))?;
        let name = entry.file_name().into_vec();
        let place = Place {
            path: byte_path::join(&directory.path, &name),
            parent: InodeId::default(),
            name,
        };
        match entry.metadata() {
            Ok(meta) => nodes.push(Node::on_disk(place, &meta)),
            // It was deleted after the directory was read.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(place.failed("stat")(error)),
        }
    }
    nodes.sort_unstable_by(|one, other| one.place.name.cmp(&other.place.name));
    Ok(nodes)
}
