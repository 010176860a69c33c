//! The namespace: names, attributes, directories. Paths are absolute and bytes.

use crate::client::Client;
use crate::client::dir::Dir;
use crate::client::escape::escaped;
use crate::context::attr_of;
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{
    Attr, FileKind, NewMode, NodeKind, Op, OpReply, Read, ReadReply, RenameMode, Resolved, SetAttr,
    XattrMode,
};
use std::borrow::Cow;

/// A path for a message.
pub(crate) fn shown(path: &[u8]) -> Cow<'_, str> {
    Cow::Owned(escaped(path))
}

/// Whether a path ends in a name of its own, not in `/`, `.` or `..`.
fn ends_in_a_name(path: &[u8]) -> bool {
    let mut names = path.rsplit(|byte| *byte == b'/');
    let last = names.find(|name| !name.is_empty());
    last.is_some_and(|name| name != b"." && name != b"..")
}

pub(crate) fn not_found(path: &[u8]) -> Error {
    Error::new(
        Code::NotFound,
        format!("{}: there is no such file or directory", shown(path)),
    )
}

impl Client {
    /// Walks a path; `follow` says whether a symbolic link at its end is followed.
    ///
    /// # Errors
    /// `NotFound` if any part of it, the last one included, does not exist.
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
            Ok(_) => Err(unexpected("the end of a path")),
            Err(error) => Err(error.context(shown(path))),
        }
    }

    /// Walks to the directory of the last name; `attr` is what has that name, if anything has it.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory` for the directories on the way.
    pub async fn resolve_parent(&self, path: &[u8]) -> Result<Resolved> {
        let (base, rest) = self.begin(path)?;
        let read = Read::ResolveParent {
            view: self.view(),
            base,
            path: rest.to_vec(),
        };
        match self.read(read).await {
            Ok(ReadReply::Resolved(resolved)) => Ok(resolved),
            Ok(_) => Err(unexpected("the end of a path")),
            Err(error) => Err(error.context(shown(path))),
        }
    }

    /// Walks to the name that contents which are stored at a path get: where a symbolic link there leads to, so
    /// that it stays.
    ///
    /// # Errors
    /// As [`Client::resolve_parent`]; `NotFound` for a link that leads to nothing.
    pub async fn resolve_through(&self, path: &[u8]) -> Result<Resolved> {
        let place = self.resolve_parent(path).await?;
        let is_link = |attr: &Attr| attr.kind == FileKind::Symlink;
        if !place.attr.as_ref().is_some_and(is_link) {
            return Ok(place);
        }
        match self.resolve(path, true).await {
            Err(error) if error.code == Code::NotFound => {
                let text = format!("{}: is a dangling link: not written through", shown(path));
                Err(Error::new(Code::NotFound, text))
            }
            found => found,
        }
    }

    async fn inode(&self, path: &[u8], follow: bool) -> Result<Attr> {
        let resolved = self.resolve(path, follow).await?;
        resolved.attr.ok_or_else(|| not_found(path))
    }

    /// Attributes; a symbolic link is followed.
    ///
    /// # Errors
    /// `NotFound`, `AccessDenied`, `TooManySymlinks`.
    pub async fn stat(&self, path: &[u8]) -> Result<Attr> {
        self.inode(path, true).await
    }

    /// Attributes; those of a symbolic link itself.
    ///
    /// # Errors
    /// `NotFound`, `AccessDenied`.
    pub async fn lstat(&self, path: &[u8]) -> Result<Attr> {
        self.inode(path, false).await
    }

    /// One name in a directory; a symbolic link is not followed.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr> {
        let read = Read::Lookup {
            view: self.view(),
            parent,
            name: name.to_vec(),
        };
        match self.read(read).await {
            Ok(ReadReply::Attr(attr)) => Ok(attr),
            Ok(_) => Err(unexpected("attributes")),
            Err(error) => Err(error.context(shown(name))),
        }
    }

    /// The entries of a directory, in byte order of their names.
    pub fn list(&self, dir: InodeId, with_attrs: bool) -> Dir {
        Dir::new(self.clone(), dir, with_attrs)
    }

    /// The entries of the directory at a path.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub async fn open_dir(&self, path: &[u8], with_attrs: bool) -> Result<Dir> {
        Ok(self.list(self.directory(path).await?, with_attrs))
    }

    /// The directory at a path; errors as of [`Client::open_dir`].
    pub(crate) async fn directory(&self, path: &[u8]) -> Result<InodeId> {
        let attr = self.stat(path).await?;
        if attr.kind != FileKind::Directory {
            let text = format!("{}: not a directory", shown(path));
            return Err(Error::new(Code::NotDirectory, text));
        }
        Ok(attr.inode)
    }

    /// Does something to a name in its directory.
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

    /// Makes a directory.
    ///
    /// # Errors
    /// `Exists`, `NotFound`, `AccessDenied`.
    pub async fn mkdir(&self, path: &[u8], mode: impl Into<NewMode>) -> Result<Attr> {
        let mode = mode.into();
        if !ends_in_a_name(path) {
            self.stat(path).await?;
            let text = format!("{}: exists", shown(path));
            return Err(Error::new(Code::Exists, text));
        }
        let op = |parent, name| Op::Mkdir { parent, name, mode };
        self.change_at(path, op, attr_of).await
    }

    /// Makes a directory and those above it that are missing; one that exists is fine.
    ///
    /// # Errors
    /// `NotDirectory` if something else is in the way.
    pub async fn mkdir_all(&self, path: &[u8], mode: impl Into<NewMode>) -> Result<Attr> {
        let mode = mode.into();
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
                // A directory above that the caller may only pass through is there already.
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
    }

    /// Makes an empty file; without `exclusive`, an existing one is returned as it is.
    ///
    /// # Errors
    /// `Exists`, `NotFound`, `AccessDenied`; `IsDirectory` for a path that ends in a slash.
    pub async fn create(
        &self,
        path: &[u8],
        mode: impl Into<NewMode>,
        exclusive: bool,
    ) -> Result<Attr> {
        let mode = mode.into();
        if path.ends_with(b"/") {
            let text = format!("{}: a file's name can not end in '/'", shown(path));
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

    /// Makes a pipe, a socket or a device.
    ///
    /// # Errors
    /// `Exists`, `NotPermitted` for devices.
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

    /// Makes a symbolic link at `path`.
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

    /// The target of a symbolic link.
    ///
    /// # Errors
    /// `Invalid` for anything but a symbolic link.
    pub async fn read_link(&self, path: &[u8]) -> Result<Vec<u8>> {
        let inode = self.lstat(path).await?.inode;
        self.read_link_inode(inode)
            .await
            .map_err(|error| error.context(shown(path)))
    }

    /// Gives the file at `existing` the name `new` as well.
    ///
    /// # Errors
    /// `NotPermitted` for directories, `Exists`, `TooManyLinks`.
    pub async fn link(&self, existing: &[u8], new: &[u8]) -> Result<Attr> {
        let inode = self.lstat(existing).await?.inode;
        let op = |parent, name| Op::Link {
            inode,
            parent,
            name,
        };
        self.change_at(new, op, attr_of).await
    }

    /// Moves a name.
    ///
    /// # Errors
    /// As rename(2).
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

    /// Removes a name of anything but a directory.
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

    /// Sets attributes of what is at a path.
    ///
    /// # Errors
    /// `NotPermitted`, `AccessDenied`, `NotFound`.
    pub async fn set_attr(&self, path: &[u8], follow: bool, set: SetAttr) -> Result<Attr> {
        let inode = self.inode(path, follow).await?.inode;
        let done = self.set_attr_inode(inode, set).await;
        done.map_err(|error| error.context(shown(path)))
    }

    /// The value of an extended attribute.
    ///
    /// # Errors
    /// `NoAttribute`, `NotFound`.
    pub async fn get_xattr(&self, path: &[u8], name: &[u8]) -> Result<Vec<u8>> {
        let inode = self.stat(path).await?.inode;
        let value = self.get_xattr_inode(inode, name).await;
        value.map_err(|error| error.context(shown(path)))
    }

    /// The names of all extended attributes.
    ///
    /// # Errors
    /// `NotFound`, `AccessDenied`.
    pub async fn list_xattr(&self, path: &[u8]) -> Result<Vec<Vec<u8>>> {
        let inode = self.stat(path).await?.inode;
        let names = self.list_xattr_inode(inode).await;
        names.map_err(|error| error.context(shown(path)))
    }

    /// The extended attributes with these names, and their values.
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
                // It was removed meanwhile.
                Err(error) if error.code == Code::NoAttribute => {}
                Err(error) => return Err(error),
            }
        }
        Ok(xattrs)
    }

    /// Sets an extended attribute.
    ///
    /// # Errors
    /// `Exists`, `NoAttribute` as `mode` says; `TooBig`.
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
