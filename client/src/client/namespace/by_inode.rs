//! Namespace operations addressed by inode and name, for callers that walk paths themselves, such as a mount.

use crate::client::Client;
use crate::context::attr_of;
use crate::meta::expect_reply;
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{
    Attr, FileKind, NewMode, NodeKind, Op, Page, Read, ReadReply, RenameMode, SetAttr, XattrMode,
};

impl Client {
    /// Returns the attributes of an inode, from the metadata cache if it has them.
    ///
    /// # Errors
    /// `Stale` if the inode no longer exists.
    pub async fn stat_inode(&self, inode: InodeId) -> Result<Attr> {
        self.context.stat_inode(inode).await
    }

    /// Returns the attributes of up to 4,096 inodes, all read from the same state of the namespace.
    ///
    /// # Errors
    /// Only if the request as a whole fails. Each inode has its own result.
    pub async fn stat_inodes(&self, inodes: &[InodeId]) -> Result<Vec<Result<Attr>>> {
        self.context.stat_inodes(inodes).await
    }

    /// Returns the attributes of an inode whose ctime is too recent to be worth a request: this client has just set
    /// it. Without [`Client::assume_distant`], every ctime is exact.
    #[doc(hidden)]
    pub fn just_changed(&self, inode: InodeId) -> Option<Attr> {
        let meta = &self.context.shared.shards.of(inode).meta;
        let attr = meta.cache.just_changed(inode)?;
        self.context
            .shared
            .data
            .staging
            .is_distant()
            .then_some(attr)
    }

    /// Sets attributes of an inode and returns the new attributes.
    ///
    /// # Errors
    /// `NotPermitted`, `AccessDenied`, `Stale`.
    pub async fn set_attr_inode(&self, inode: InodeId, set: SetAttr) -> Result<Attr> {
        self.context.set_attr_inode(inode, set).await
    }

    /// Creates an empty file in `parent`. Unless `exclusive` is set, an existing file is returned unchanged.
    ///
    /// # Errors
    /// `Exists`, `AccessDenied`; `Stale` if `parent` no longer exists.
    pub async fn create_in(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: impl Into<NewMode>,
        exclusive: bool,
    ) -> Result<Attr> {
        let name = name.to_vec();
        let mode = mode.into();
        let op = Op::Create {
            parent,
            name,
            mode,
            exclusive,
        };
        attr_of(self.mutate(op).await?)
    }

    /// Creates a file without a name, like `O_TMPFILE`. Unless [`Client::link_in`] gives it a name, it is deleted by
    /// [`Client::release_unnamed`] or when the session ends.
    ///
    /// # Errors
    /// `AccessDenied`; `TooManyOpenFiles` if the session has 4,096 unnamed files (`Overloaded` at feature level 1).
    pub async fn create_unnamed(&self, parent: InodeId, mode: impl Into<NewMode>) -> Result<Attr> {
        let mode = mode.into();
        attr_of(self.mutate(Op::CreateUnnamed { parent, mode }).await?)
    }

    /// Creates a directory in `parent`.
    ///
    /// # Errors
    /// `Exists`, `AccessDenied`.
    pub async fn mkdir_in(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: impl Into<NewMode>,
    ) -> Result<Attr> {
        let name = name.to_vec();
        let mode = mode.into();
        attr_of(self.mutate(Op::Mkdir { parent, name, mode }).await?)
    }

    /// Creates a FIFO, socket or device node in `parent`.
    ///
    /// # Errors
    /// `Exists`; `NotPermitted` if the caller may not create devices.
    pub async fn make_node_in(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: impl Into<NewMode>,
        kind: NodeKind,
    ) -> Result<Attr> {
        let op = Op::MakeNode {
            parent,
            name: name.to_vec(),
            mode: mode.into(),
            kind,
        };
        attr_of(self.mutate(op).await?)
    }

    /// Creates a symbolic link to `target` in `parent`.
    ///
    /// # Errors
    /// `Exists`, `AccessDenied`.
    pub async fn symlink_in(&self, target: &[u8], parent: InodeId, name: &[u8]) -> Result<Attr> {
        let op = Op::Symlink {
            parent,
            name: name.to_vec(),
            target: target.to_vec(),
            mtime: None,
        };
        attr_of(self.mutate(op).await?)
    }

    /// Creates a hard link to `inode` in `parent`.
    ///
    /// # Errors
    /// `Exists`, `TooManyLinks`; `NotPermitted` if `inode` is a directory.
    pub async fn link_in(&self, inode: InodeId, parent: InodeId, name: &[u8]) -> Result<Attr> {
        let op = Op::Link {
            inode,
            parent,
            name: name.to_vec(),
        };
        attr_of(self.mutate(op).await?)
    }

    /// Removes an entry that is not a directory from `parent`.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, `AccessDenied`.
    pub async fn unlink_in(&self, parent: InodeId, name: &[u8]) -> Result<()> {
        let name = name.to_vec();
        self.mutate(Op::Unlink { parent, name }).await.map(drop)
    }

    /// Removes an empty directory from `parent`.
    ///
    /// # Errors
    /// `NotFound`, `NotEmpty`, `NotDirectory`.
    pub async fn rmdir_in(&self, parent: InodeId, name: &[u8]) -> Result<()> {
        let name = name.to_vec();
        self.mutate(Op::Rmdir { parent, name }).await.map(drop)
    }

    /// Renames an entry atomically. Source and destination are pairs of a directory and a name.
    ///
    /// # Errors
    /// Same as rename(2).
    pub async fn rename_in(
        &self,
        (from, from_name): (InodeId, &[u8]),
        (to, to_name): (InodeId, &[u8]),
        mode: RenameMode,
    ) -> Result<()> {
        let op = Op::Rename {
            from,
            from_name: from_name.to_vec(),
            to,
            to_name: to_name.to_vec(),
            mode,
        };
        self.mutate(op).await.map(drop)
    }

    /// Returns up to `limit` entries of a directory whose names sort after `after`, in byte order.
    ///
    /// # Errors
    /// `AccessDenied`, `NotDirectory`, `Stale`.
    pub async fn list_page(
        &self,
        dir: InodeId,
        after: Option<&[u8]>,
        limit: u32,
        with_attrs: bool,
    ) -> Result<Page> {
        let read = Read::List {
            view: self.view(),
            dir,
            after: after.map(<[u8]>::to_vec),
            limit,
            with_attrs,
        };
        let reply = self.read(read).await?;
        expect_reply!(reply, ReadReply::Page(page) => page, "directory entries")
    }

    /// Returns the target of a symbolic link.
    ///
    /// # Errors
    /// `Invalid` if the inode is not a symbolic link; `Stale`.
    pub async fn read_link_inode(&self, inode: InodeId) -> Result<Vec<u8>> {
        let view = self.view();
        let reply = self.read(Read::ReadLink { view, inode }).await?;
        expect_reply!(reply, ReadReply::Bytes(target) => target, "a symbolic link target")
    }

    /// Returns the value of an extended attribute.
    ///
    /// # Errors
    /// `NoAttribute`, `Stale`.
    pub async fn get_xattr_inode(&self, inode: InodeId, name: &[u8]) -> Result<Vec<u8>> {
        let read = Read::GetXattr {
            view: self.view(),
            inode,
            name: name.to_vec(),
        };
        let reply = self.read(read).await?;
        expect_reply!(reply, ReadReply::Bytes(value) => value, "an extended attribute value")
    }

    /// Returns the names of an inode's extended attributes.
    ///
    /// # Errors
    /// `Stale`.
    pub async fn list_xattr_inode(&self, inode: InodeId) -> Result<Vec<Vec<u8>>> {
        let view = self.view();
        let reply = self.read(Read::ListXattr { view, inode }).await?;
        expect_reply!(reply, ReadReply::Names(names) => names, "extended attribute names")
    }

    /// Sets an extended attribute.
    ///
    /// # Errors
    /// `Exists` or `NoAttribute`, depending on `mode`; `TooBig`, `NotPermitted`.
    pub async fn set_xattr_inode(
        &self,
        inode: InodeId,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
    ) -> Result<()> {
        let op = Op::SetXattr {
            inode,
            name: name.to_vec(),
            value: value.to_vec(),
            mode,
        };
        self.mutate(op).await.map(drop)
    }

    /// Removes an extended attribute.
    ///
    /// # Errors
    /// `NoAttribute`, `NotPermitted`.
    pub async fn remove_xattr_inode(&self, inode: InodeId, name: &[u8]) -> Result<()> {
        let name = name.to_vec();
        self.mutate(Op::RemoveXattr { inode, name }).await.map(drop)
    }

    /// Removes the ACLs that a newly created inode inherited from its parent directory.
    ///
    /// # Errors
    /// Same as [`Client::remove_xattr_inode`], except that a missing ACL is not an error.
    pub async fn remove_inherited_acls(&self, made: &Attr) -> Result<()> {
        let lists: &[&[u8]] = match made.kind {
            FileKind::Directory => &[ACCESS, DEFAULT],
            _ => &[ACCESS],
        };
        for list in lists.iter().filter(|_| made.has_acl) {
            match self.remove_xattr_inode(made.inode, list).await {
                Err(error) if error.code == Code::NoAttribute => {}
                removed => removed?,
            }
        }
        Ok(())
    }

    /// Makes a range of the destination file share the chunks of a range of the source file, without copying data.
    /// `from` and `to` are pairs of an inode and an offset.
    ///
    /// Clones as much as one mutation allows. Returns the number of bytes cloned, which is 0 at the end of the source,
    /// and the destination's new attributes. Only committed data is cloned, so sync both files first. A client that
    /// reads a snapshot takes the source from that snapshot.
    ///
    /// # Errors
    /// `Invalid` if the ranges overlap within one file; `AccessDenied`, `FileTooBig`.
    pub async fn clone_range(
        &self,
        from: (InodeId, u64),
        to: (InodeId, u64),
        len: u64,
    ) -> Result<(u64, Option<Attr>)> {
        self.context.clone_range(from, to, len).await
    }
}
