//! Creates, lists and removes volumes.

use super::{WriterLock, check_kind, exclusive_lock};
use crate::client::Client;
use crate::client::namespace::walk::{Step, Walk, WalkDir, WalkEntry};
use crate::client::namespace::{not_found, shown};
use crate::context::attr_of;
use crate::file::SharedFile;
use crate::meta::expect_reply;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::wire::meta::{
    Attr, Contents, Expectation, FileKind, NewMode, Op, Publish, Read, ReadReply, Resolved,
};

/// The size of a volume is a multiple of this many bytes. Virtual machines and the kernel cannot use a partial sector.
pub const VOLUME_SECTOR_LEN: u64 = 512;

/// The extended attribute that marks a file as a volume, and its value.
pub(super) const MARKER: (&[u8], &[u8]) = (b"user.quarry.volume", b"1");

/// Returns whether an error only means that an entry was removed or is not the caller's to see.
fn is_out_of_reach(error: &Error) -> bool {
    matches!(
        error.code,
        Code::AccessDenied | Code::NotFound | Code::Stale
    )
}

impl Client {
    /// Resolves the path of a volume that is about to be created.
    pub(super) async fn resolve_new_volume(&self, path: &[u8]) -> Result<Resolved> {
        if path.ends_with(b"/") {
            let text = format!("{}: the name of a volume cannot end in '/'", shown(path));
            return Err(Error::new(Code::IsDirectory, text));
        }
        let place = self.resolve_parent(path).await?;
        if place.attr.is_some() {
            let text = format!("{}: already exists", shown(path));
            return Err(Error::new(Code::Exists, text));
        }
        Ok(place)
    }

    /// Creates a volume that reads as zeros and takes no space. Its owner must be able to write it.
    ///
    /// # Errors
    /// `Invalid` unless `size` is a positive multiple of [`VOLUME_SECTOR_LEN`]; `Exists`, `NotFound`, `AccessDenied`,
    /// `FileTooBig`.
    pub async fn create_volume(&self, path: &[u8], size: u64, mode: NewMode) -> Result<Attr> {
        if size == 0 || !size.is_multiple_of(VOLUME_SECTOR_LEN) {
            let text = format!(
                "{}: invalid size {size}: expected a positive multiple of {VOLUME_SECTOR_LEN} bytes",
                shown(path)
            );
            return Err(Error::new(Code::Invalid, text));
        }
        let place = self.resolve_new_volume(path).await?;
        let publish = Publish {
            parent: place.parent.inode,
            name: place.name,
            mode,
            mtime: None,
            replace: false,
            xattrs: vec![(MARKER.0.to_vec(), MARKER.1.to_vec())],
            contents: Contents::Extents {
                size,
                extents: Vec::new(),
                receipts: Vec::new(),
            },
        };
        let made = self.mutate(Op::Publish(publish)).await.and_then(attr_of);
        made.map_err(|error| error.context(shown(path)))
    }

    /// Returns whether a file was created as a volume.
    async fn is_marked(&self, attr: &Attr) -> Result<bool> {
        if attr.kind != FileKind::File || !attr.has_xattrs {
            return Ok(false);
        }
        match self.get_xattr_inode(attr.inode, MARKER.0).await {
            Ok(_) => Ok(true),
            Err(error) if error.code == Code::NoAttribute => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the paths and attributes of the first `limit` volumes at or below `path` that
    /// [`Client::create_volume`] or [`Client::clone_volume`] made. This walks the tree, and skips what the caller may
    /// not read.
    ///
    /// # Errors
    /// `NotFound` or `AccessDenied` for `path` itself.
    pub async fn volumes(&self, path: &[u8], limit: usize) -> Result<Vec<(Vec<u8>, Attr)>> {
        let client = self.for_path(path).await?;
        let top = WalkEntry::top(path, client.stat(path).await?);
        let mut found = Vec::new();
        if top.attr.kind != FileKind::Directory {
            if limit > 0 && client.is_marked(&top.attr).await? {
                found.push((top.path, top.attr));
            }
            return Ok(found);
        }
        let mut walk = Walk::new(WalkDir::new(&client, top));
        while found.len() < limit {
            let done = match Box::pin(walk.next()).await {
                None => break,
                Some(Step::Leave(_, listed)) => listed,
                Some(Step::Entry(Err(error))) => Err(error),
                Some(Step::Entry(Ok(entry))) if entry.attr.kind == FileKind::Directory => {
                    walk.enter(WalkDir::new(&client, entry));
                    Ok(())
                }
                // The size rules out most other files without a request.
                Some(Step::Entry(Ok(entry)))
                    if !entry.attr.size.is_multiple_of(VOLUME_SECTOR_LEN) =>
                {
                    Ok(())
                }
                Some(Step::Entry(Ok(entry))) => {
                    let marked = client.is_marked(&entry.attr).await;
                    if matches!(marked, Ok(true)) {
                        found.push((entry.path, entry.attr));
                    }
                    marked.map(drop)
                }
            };
            if let Err(error) = done
                && (walk.depth() == 0 || !is_out_of_reach(&error))
            {
                return Err(error);
            }
        }
        Ok(found)
    }

    /// Returns whether a volume has a writer.
    ///
    /// # Errors
    /// `Stale` if the volume no longer exists.
    pub async fn is_volume_in_use(&self, inode: InodeId) -> Result<bool> {
        let read = Read::Blocker {
            view: self.view(),
            inode,
            session: SessionId::default(),
            lock: exclusive_lock(),
        };
        let reply = self.read(read).await?;
        expect_reply!(reply, ReadReply::Blocker(holder) => holder.is_some(), "a lock")
    }

    /// Removes a volume that has no writer. Its clones are not affected, and undelete keeps it like any file.
    ///
    /// # Errors
    /// `Locked` if it has a writer; `Invalid` if the file was not created as a volume; `NotFound`, `IsDirectory`,
    /// `AccessDenied`.
    pub async fn remove_volume(&self, path: &[u8]) -> Result<()> {
        let name = shown(path).into_owned();
        let place = self.resolve(path, false).await?;
        let attr = place.attr.ok_or_else(|| not_found(path))?;
        check_kind(&attr, &name)?;
        let marked = self.is_marked(&attr).await;
        if !marked.map_err(|error| error.context(&name))? {
            let text = format!("{name}: was not created as a volume: remove it with 'quarry rm'");
            return Err(Error::new(Code::Invalid, text));
        }
        let file = SharedFile::new(self.clone(), attr.inode, name.clone())?;
        let (lock, _) = WriterLock::acquire(self, &file, &name).await?;
        let parent = place.parent.inode;
        let unlink = Op::List {
            // The name may have been given to another volume, which is not locked.
            expectations: vec![Expectation::Dentry {
                parent,
                name: place.name.clone(),
                inode: Some(attr.inode),
            }],
            ops: vec![Op::Unlink {
                parent,
                name: place.name,
            }],
        };
        let removed = self.mutate(unlink).await.map(drop);
        let released = lock.release().await;
        removed.and(released).map_err(|error| error.context(&name))
    }
}
