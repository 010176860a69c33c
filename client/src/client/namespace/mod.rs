//! Namespace operations addressed by path: names, attributes and directories. Paths are absolute byte strings.

pub mod acls;
mod atime;
mod by_inode;
pub mod dir;
pub mod escape;
pub mod placement;
mod settings;
pub mod walk;

use crate::client::Client;
use crate::client::namespace::dir::Dir;
use crate::client::namespace::escape::escaped;
use crate::context::attr_of;
use crate::meta::{expect_reply, unexpected};
use quarry_common::byte_path;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{
    Attr, FileKind, NewMode, NodeKind, Op, OpReply, Read, ReadReply, RenameMode, Resolved, SetAttr,
    XattrMode,
};
use std::borrow::Cow;

/// Escapes a path for use in a message.
pub(crate) fn shown(path: &[u8]) -> Cow<'_, str> {
    Cow::Owned(escaped(path))
}

/// The path of `name` in `dir`. An empty `dir` means the root, as it does for the metaserver.
pub(crate) fn child_path(dir: &[u8], name: &[u8]) -> Vec<u8> {
    byte_path::join(if dir.is_empty() { b"/" } else { dir }, name)
}

/// Returns whether the last component of a path is a name, rather than `/`, `.` or `..`.
fn ends_in_a_name(path: &[u8]) -> bool {
    let mut names = path.rsplit(|byte| *byte == b'/');
    let last = names.find(|name| !name.is_empty());
    last.is_some_and(|name| name != b"." && name != b"..")
}

pub(crate) fn not_found(path: &[u8]) -> Error {
    Error::new(
        Code::NotFound,
        format!("{}: no such file or directory", shown(path)),
    )
}

/// Maps `NotFound` to `None`.
pub(crate) fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.code == Code::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl Client {
    /// Resolves a path. If `follow` is set, a symbolic link in the last component is followed.
    ///
    /// # Errors
    /// `NotFound` if any component does not exist, including the last.
    pub async fn resolve(&self, path: &[u8], follow: bool) -> Result<Resolved> {
        let (base, rest) = self.begin(path)?;
        let read = Read::Resolve {
            view: self.view(),
            base,
            path: rest.to_vec(),
            follow,
        };
        match self.read(read).await {
            Ok(ReadReply::Resolved(resolved)) if resolved.attr.is_some() => Ok(resolved),
            Ok(ReadReply::Resolved(_)) => Err(not_found(path)),
            Ok(_) => Err(unexpected("a resolved path")),
            Err(error) => Err(error.context(shown(path))),
        }
    }

    /// Resolves all but the last component of a path. The result's `attr` is set if the last component exists.
    ///
    /// # Errors
    /// `NotFound` or `NotDirectory` for the directories in the path.
    pub async fn resolve_parent(&self, path: &[u8]) -> Result<Resolved> {
        let (base, rest) = self.begin(path)?;
        let read = Read::ResolveParent {
            view: self.view(),
            base,
            path: rest.to_vec(),
        };
        let reply = self.read(read).await;
        let reply = reply.map_err(|error| error.context(shown(path)))?;
        expect_reply!(reply, ReadReply::Resolved(resolved) => resolved, "a resolved path")
    }

    /// Resolves the name that a write to `path` would replace. If `path` is a symbolic link, that is the link's target,
    /// so the link itself is kept.
    ///
    /// # Errors
    /// `NotFound` for a dangling symbolic link; otherwise the same as [`Client::resolve_parent`].
    pub async fn resolve_through(&self, path: &[u8]) -> Result<Resolved> {
        let place = self.resolve_parent(path).await?;
        let is_link = |attr: &Attr| attr.kind == FileKind::Symlink;
        if !place.attr.as_ref().is_some_and(is_link) {
            return Ok(place);
        }
        match self.resolve(path, true).await {
            Err(error) if error.code == Code::NotFound => {
                let text = format!("{}: cannot write through a dangling link", shown(path));
                Err(Error::new(Code::NotFound, text))
            }
            found => found,
        }
    }

    async fn inode(&self, path: &[u8], follow: bool) -> Result<Attr> {
        let resolved = self.resolve(path, follow).await?;
        resolved.attr.ok_or_else(|| not_found(path))
    }

    /// Returns the attributes of the file at `path`, following symbolic links.
    ///
    /// # Errors
    /// `NotFound`, `AccessDenied`, `TooManySymlinks`.
    pub async fn stat(&self, path: &[u8]) -> Result<Attr> {
        self.inode(path, true).await
    }

    /// Returns the attributes of the file at `path`, without following a symbolic link in the last component.
    ///
    /// # Errors
    /// `NotFound`, `AccessDenied`.
    pub async fn lstat(&self, path: &[u8]) -> Result<Attr> {
        self.inode(path, false).await
    }

    /// Looks up one name in a directory, without following a symbolic link.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr> {
        let read = Read::Lookup {
            view: self.view(),
            parent,
            name: name.to_vec(),
        };
        let reply = self.read(read).await;
        let reply = reply.map_err(|error| error.context(shown(name)))?;
        expect_reply!(reply, ReadReply::Attr(attr) => attr, "attributes")
    }

    /// Lists a directory by inode, in byte order of the names. If `with_attrs` is set, entries include their
    /// attributes.
    pub fn list(&self, dir: InodeId, with_attrs: bool) -> Dir {
        Dir::new(self.clone(), dir, with_attrs)
    }

    /// Lists the directory at `path`, like [`Client::list`].
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub async fn open_dir(&self, path: &[u8], with_attrs: bool) -> Result<Dir> {
        Ok(self.list(self.directory(path).await?, with_attrs))
    }

    /// Resolves a path that must be a directory. Fails like [`Client::open_dir`].
    pub(crate) async fn directory(&self, path: &[u8]) -> Result<InodeId> {
        let attr = self.stat(path).await?;
        if attr.kind != FileKind::Directory {
            let text = format!("{}: not a directory", shown(path));
            return Err(Error::new(Code::NotDirectory, text));
        }
        Ok(attr.inode)
    }

    /// Resolves the parent of `path`, and applies a mutation to the last component.
    async fn change_at<T>(
        &self,
        path: &[u8],
        op: impl FnOnce(InodeId, Vec<u8>) -> Op,
        outcome: impl FnOnce(OpReply) -> Result<T>,
    ) -> Result<T> {
        let parent = self.resolve_parent(path).await?;
        let op = op(parent.parent.inode, parent.name);
        let done = self.mutate(op).await.and_then(outcome);
        done.map_err(|error| error.context(shown(path)))
    }

    /// Creates a directory.
    ///
    /// # Errors
    /// `Exists`, `NotFound`, `AccessDenied`.
    pub async fn mkdir(&self, path: &[u8], mode: impl Into<NewMode>) -> Result<Attr> {
        let mode = mode.into();
        if !ends_in_a_name(path) {
            self.stat(path).await?;
            let text = format!("{}: already exists", shown(path));
            return Err(Error::new(Code::Exists, text));
        }
        let op = |parent, name| Op::Mkdir { parent, name, mode };
        self.change_at(path, op, attr_of).await
    }

    /// Creates a directory and any missing parents, like `mkdir -p`. An existing directory is not an error.
    ///
    /// # Errors
    /// `NotDirectory` if a component exists and is not a directory.
    pub async fn mkdir_all(&self, path: &[u8], mode: impl Into<NewMode>) -> Result<Attr> {
        self.mkdir_all_boxed(path, mode.into()).await
    }

    #[inline(never)]
    fn mkdir_all_boxed<'a>(&'a self, path: &'a [u8], mode: NewMode) -> BoxFuture<'a, Result<Attr>> {
        Box::pin(async move {
            let in_the_way = || {
                let text = format!("{}: exists and is not a directory", shown(path));
                Error::new(Code::NotDirectory, text)
            };
            match self.stat(path).await {
                Ok(attr) if attr.kind == FileKind::Directory => return Ok(attr),
                Ok(_) => return Err(in_the_way()),
                Err(error) if error.code != Code::NotFound => return Err(error),
                Err(_) => {}
            }
            let mut made = None;
            let ends = (1..=path.len()).filter(|end| {
                let next_is_slash = path.get(*end).is_none_or(|byte| *byte == b'/');
                path[*end - 1] != b'/' && next_is_slash
            });
            for end in ends {
                let part = &path[..end];
                made = Some(match self.mkdir(part, mode).await {
                    Err(error) if error.code == Code::Exists => self.stat(part).await?,
                    // The directory may already exist under a parent that the caller can search but not write.
                    Err(error) if error.code == Code::AccessDenied && end < path.len() => {
                        self.stat(part).await.map_err(|_| error)?
                    }
                    other => other?,
                });
            }
            match made {
                Some(attr) if attr.kind == FileKind::Directory => Ok(attr),
                Some(_) => Err(in_the_way()),
                None => self.stat(path).await,
            }
        })
    }

    /// Creates an empty file. Unless `exclusive` is set, an existing file is returned unchanged.
    ///
    /// # Errors
    /// `Exists`, `NotFound`, `AccessDenied`; `IsDirectory` if `path` ends in a slash.
    pub async fn create(
        &self,
        path: &[u8],
        mode: impl Into<NewMode>,
        exclusive: bool,
    ) -> Result<Attr> {
        let mode = mode.into();
        if path.ends_with(b"/") {
            let text = format!("{}: a file name cannot end in '/'", shown(path));
            return Err(Error::new(Code::IsDirectory, text));
        }
        let op = |parent, name| Op::Create {
            parent,
            name,
            mode,
            exclusive,
        };
        self.change_at(path, op, attr_of).await
    }

    /// Creates a FIFO, socket or device node.
    ///
    /// # Errors
    /// `Exists`; `NotPermitted` if the caller may not create devices.
    pub async fn make_node(
        &self,
        path: &[u8],
        mode: impl Into<NewMode>,
        kind: NodeKind,
    ) -> Result<Attr> {
        let mode = mode.into();
        let op = |parent, name| Op::MakeNode {
            parent,
            name,
            mode,
            kind,
        };
        self.change_at(path, op, attr_of).await
    }

    /// Creates a symbolic link at `path` that points to `target`.
    ///
    /// # Errors
    /// `Exists`, `NotFound`, `AccessDenied`.
    pub async fn symlink(&self, target: &[u8], path: &[u8]) -> Result<Attr> {
        let op = |parent, name| Op::Symlink {
            parent,
            name,
            target: target.to_vec(),
            mtime: None,
        };
        self.change_at(path, op, attr_of).await
    }

    /// Returns the target of a symbolic link.
    ///
    /// # Errors
    /// `Invalid` if `path` is not a symbolic link.
    pub async fn read_link(&self, path: &[u8]) -> Result<Vec<u8>> {
        let inode = self.lstat(path).await?.inode;
        self.read_link_inode(inode)
            .await
            .map_err(|error| error.context(shown(path)))
    }

    /// Creates `new` as a hard link to the file at `existing`.
    ///
    /// # Errors
    /// `Exists`, `TooManyLinks`; `NotPermitted` if `existing` is a directory.
    pub async fn link(&self, existing: &[u8], new: &[u8]) -> Result<Attr> {
        let inode = self.lstat(existing).await?.inode;
        let op = |parent, name| Op::Link {
            inode,
            parent,
            name,
        };
        self.change_at(new, op, attr_of).await
    }

    /// Renames a file or directory atomically.
    ///
    /// # Errors
    /// Same as rename(2).
    pub async fn rename(&self, from: &[u8], to: &[u8], mode: RenameMode) -> Result<()> {
        let source = self.resolve_parent(from).await?;
        let target = self.resolve_parent(to).await?;
        let op = Op::Rename {
            from: source.parent.inode,
            from_name: source.name,
            to: target.parent.inode,
            to_name: target.name,
            mode,
        };
        self.mutate(op).await.map(drop).map_err(|error| {
            let names = format!("{} to {}", shown(from), shown(to));
            error.context(names)
        })
    }

    /// Removes an entry that is not a directory.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, `AccessDenied`.
    pub async fn unlink(&self, path: &[u8]) -> Result<()> {
        let op = |parent, name| Op::Unlink { parent, name };
        self.change_at(path, op, |_| Ok(())).await
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// `NotFound`, `NotEmpty`, `NotDirectory`.
    pub async fn rmdir(&self, path: &[u8]) -> Result<()> {
        let op = |parent, name| Op::Rmdir { parent, name };
        self.change_at(path, op, |_| Ok(())).await
    }

    /// Sets attributes of the file at `path`. If `follow` is set, a symbolic link in the last component is followed.
    ///
    /// # Errors
    /// `NotPermitted`, `AccessDenied`, `NotFound`.
    pub async fn set_attr(&self, path: &[u8], follow: bool, set: SetAttr) -> Result<Attr> {
        let inode = self.inode(path, follow).await?.inode;
        let done = self.set_attr_inode(inode, set).await;
        done.map_err(|error| error.context(shown(path)))
    }

    /// Returns the value of an extended attribute.
    ///
    /// # Errors
    /// `NoAttribute`, `NotFound`.
    pub async fn get_xattr(&self, path: &[u8], name: &[u8]) -> Result<Vec<u8>> {
        let inode = self.stat(path).await?.inode;
        let value = self.get_xattr_inode(inode, name).await;
        value.map_err(|error| error.context(shown(path)))
    }

    /// Returns the names of a file's extended attributes.
    ///
    /// # Errors
    /// `NotFound`, `AccessDenied`.
    pub async fn list_xattr(&self, path: &[u8]) -> Result<Vec<Vec<u8>>> {
        let inode = self.stat(path).await?.inode;
        let names = self.list_xattr_inode(inode).await;
        names.map_err(|error| error.context(shown(path)))
    }

    /// Returns the names and values of the extended attributes of an inode for which `is_wanted` returns true.
    ///
    /// # Errors
    /// `Stale`.
    pub async fn xattrs_inode(
        &self,
        attr: &Attr,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut xattrs = Vec::new();
        if !attr.has_xattrs {
            return Ok(xattrs);
        }
        let names = self.list_xattr_inode(attr.inode).await?;
        for name in names.into_iter().filter(|name| is_wanted(name)) {
            match self.get_xattr_inode(attr.inode, &name).await {
                Ok(value) => xattrs.push((name, value)),
                // It was removed after the listing.
                Err(error) if error.code == Code::NoAttribute => {}
                Err(error) => return Err(error),
            }
        }
        Ok(xattrs)
    }

    /// Sets an extended attribute.
    ///
    /// # Errors
    /// `Exists` or `NoAttribute`, depending on `mode`; `TooBig`.
    pub async fn set_xattr(
        &self,
        path: &[u8],
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
    ) -> Result<()> {
        let op = Op::SetXattr {
            inode: self.stat(path).await?.inode,
            name: name.to_vec(),
            value: value.to_vec(),
            mode,
        };
        let done = self.mutate(op).await.map(drop);
        done.map_err(|error| error.context(shown(path)))
    }

    /// Removes an extended attribute.
    ///
    /// # Errors
    /// `NoAttribute`, `NotFound`.
    pub async fn remove_xattr(&self, path: &[u8], name: &[u8]) -> Result<()> {
        let op = Op::RemoveXattr {
            inode: self.stat(path).await?.inode,
            name: name.to_vec(),
        };
        let done = self.mutate(op).await.map(drop);
        done.map_err(|error| error.context(shown(path)))
    }
}
