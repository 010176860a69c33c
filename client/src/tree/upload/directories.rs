//! Lists the local directories of an upload, creates their counterparts, and sets their attributes when they are
//! complete.

use super::attributes::{self, mode_of, mtime_of};
use super::{Context, Directory, name_of};
use crate::context::attr_of;
use crate::tree::local::{Mismatch, origin};
use crate::tree::naming::{OWNER_ALL, reopen_directory, set_xattrs};
use crate::tree::transfer::is_silence;
use crate::tree::xattrs::{self, Xattrs, is_user};
use crate::tree::{local_error, path_of};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ClusterId, Gid, InodeId, Uid};
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::task;
use quarry_common::wire::meta::{Attr, FileKind, Op, OpReply, SetAttr, SetTime};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// What a local path on a mount is in its cluster.
type Origin = (ClusterId, InodeId);

/// The contents of a local directory, in the order of their names.
#[derive(Default)]
pub(super) struct Listed {
    /// Each with its origin, if it lies on a mount of a cluster.
    pub directories: Vec<(PathBuf, Metadata, Option<Origin>)>,
    pub others: Vec<(PathBuf, Metadata)>,
    pub failed: Vec<(PathBuf, Error)>,
}

/// Returns a directory's entries, its preserved extended attributes and the other ones.
fn read_directory(path: &Path, owners: bool) -> io::Result<(Listed, Xattrs, Vec<Mismatch>)> {
    let (xattrs, left_out) = xattrs::read_with_rest(&File::open(path)?, owners)?;
    let mut entries = std::fs::read_dir(path)?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_cached_key(|entry| entry.file_name());
    let mut listed = Listed::default();
    for entry in entries {
        let path = entry.path();
        match entry.metadata() {
            Ok(meta) if meta.is_dir() => {
                let origin = origin(&path);
                listed.directories.push((path, meta, origin));
            }
            Ok(meta) => listed.others.push((path, meta)),
            Err(error) => {
                let error = local_error(&path, "read", error);
                listed.failed.push((path, error));
            }
        }
    }
    Ok((listed, xattrs, left_out))
}

impl Context {
    /// Lists a local directory, and prepares its counterpart to be filled.
    pub(super) async fn enter(&self, directory: &mut Directory) -> Result<Listed> {
        let (path, owners) = (directory.path.clone(), self.transfer.options.owners);
        let (mut listed, xattrs, left_out) =
            task::spawn_blocking(move || read_directory(&path, owners))
                .await
                .map_err(|error| Error::bug("a directory listing task failed").with_source(error))?
                .map_err(|error| local_error(&directory.path, "list", error))?;
        self.transfer
            .copied(&directory.path, path_of(&directory.remote));
        if directory.attr.inode == InodeId::ROOT {
            return Ok(listed);
        }
        let (user, late): (Xattrs, Xattrs) =
            xattrs.into_iter().partition(|(name, _)| is_user(name));
        (directory.xattrs, directory.mismatches) = (late, left_out);
        let prepared = async {
            reopen_directory(&self.client, &directory.attr).await?;
            if owners && directory.is_new {
                // Its entries would inherit them too.
                self.client.remove_inherited_acls(&directory.attr).await?;
                directory.attr.has_acl = false;
            }
            set_xattrs(&self.client, directory.attr.inode, user).await
        };
        match prepared.await {
            Ok(rejected) => directory.mismatches.extend(rejected),
            Err(error) => listed.failed.push((directory.path.clone(), error)),
        }
        Ok(listed)
    }

    /// Creates or finds the subdirectories of one directory, and returns whether each is new.
    pub(super) async fn make_directories(
        &self,
        parent: InodeId,
        below: &[(PathBuf, Metadata)],
    ) -> Vec<Result<(Attr, bool)>> {
        let mkdir = |(path, meta): &(PathBuf, Metadata)| Op::Mkdir {
            parent,
            name: name_of(path),
            mode: (mode_of(meta) | OWNER_ALL).into(),
        };
        let mut made: Vec<Result<(Attr, bool)>> = Vec::with_capacity(below.len());
        for some in below.chunks(LIST_OPS_MAX) {
            if let Some(all) = self.all_at_once(some.iter().map(mkdir).collect()).await {
                made.extend(all.into_iter().map(|attr| Ok((attr, true))));
                continue;
            }
            for entry in some {
                let one = match made.last() {
                    Some(Err(error)) if is_silence(error.code) => Err(error.clone()),
                    _ => self.make_directory(parent, mkdir(entry), &entry.0).await,
                };
                made.push(one);
            }
        }
        made
    }

    async fn make_directory(&self, parent: InodeId, op: Op, path: &Path) -> Result<(Attr, bool)> {
        let there = match self.client.mutate(op).await {
            Err(error) if error.code == Code::Exists => {
                self.client.lookup(parent, &name_of(path)).await?
            }
            made => return Ok((attr_of(made?)?, true)),
        };
        if there.kind != FileKind::Directory {
            let text = format!(
                "{}: the destination exists and is not a directory",
                path.display()
            );
            return Err(Error::new(Code::NotDirectory, text));
        }
        Ok((there, false))
    }

    /// Applies operations that return attributes in one step. Returns `None` if that fails.
    async fn all_at_once(&self, ops: Vec<Op>) -> Option<Vec<Attr>> {
        if ops.is_empty() {
            return Some(Vec::new());
        }
        let (count, expectations) = (ops.len(), Vec::new());
        match self.client.mutate(Op::List { expectations, ops }).await {
            Ok(OpReply::List(replies)) if replies.len() == count => {
                replies.into_iter().map(|one| attr_of(one).ok()).collect()
            }
            _ => None,
        }
    }

    /// Sets the final attributes of directories that have been filled, and returns the differences of each.
    pub(super) async fn finish_directories(
        &self,
        directories: &[Directory],
    ) -> Vec<Result<Vec<Mismatch>>> {
        let owners = self.transfer.options.owners;
        let is_plain = |one: &Directory| one.xattrs.is_empty() && !(owners && one.attr.has_acl);
        let set_attr = |Directory { attr, meta, .. }: &Directory| Op::SetAttr {
            inode: attr.inode,
            set: SetAttr {
                mode: Some(mode_of(meta)),
                uid: owners.then(|| Uid(meta.uid())),
                gid: owners.then(|| Gid(meta.gid())),
                mtime: Some(SetTime::To(mtime_of(meta))),
                ..SetAttr::default()
            },
        };
        let ops = directories.iter().filter(|one| is_plain(one)).map(set_attr);
        let ops: Vec<Op> = ops.collect();
        let mut batched = self.all_at_once(ops).await.unwrap_or_default().into_iter();
        let mut finished: Vec<Result<Vec<Mismatch>>> = Vec::with_capacity(directories.len());
        for directory in directories {
            let Directory { attr, meta, .. } = directory;
            let done = is_plain(directory).then(|| batched.next()).flatten();
            let one = match (done, finished.last()) {
                (Some(attr), _) => Ok(attributes::compare(&attr, meta)),
                (None, Some(Err(error))) if is_silence(error.code) => Err(error.clone()),
                (None, _) => {
                    let xattrs = directory.xattrs.clone();
                    let applied =
                        attributes::apply(&self.client, attr.clone(), meta, xattrs, owners);
                    applied.await.map(|(_, mismatches)| mismatches)
                }
            };
            finished.push(one);
        }
        finished
    }
}
