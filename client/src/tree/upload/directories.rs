//! Lists the local directories of an upload, creates their counterparts, and sets their attributes when they are
//! complete.

use super::attributes::{self, directory_mode};
use super::{Context, Directory, name_of};
use crate::context::attr_of;
use crate::tree::local::{Mismatch, origin};
use crate::tree::preserve::Change;
use crate::tree::transfer::is_unanswered;
use crate::tree::xattrs::{self, Xattrs, is_portable};
use crate::tree::{local_error, path_of};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ClusterId, InodeId};
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::task;
use quarry_common::wire::meta::{Attr, FileKind, Op, OpReply};
use std::fs::Metadata;
use std::io;
use std::path::{Path, PathBuf};

/// The cluster and inode of a local path on a mount.
type Origin = (ClusterId, InodeId);

/// The contents of a local directory, in the order of their names.
#[derive(Default)]
pub(super) struct Listed {
    /// The subdirectories, each with its origin if it lies on a mount of a cluster.
    pub directories: Vec<(PathBuf, Metadata, Option<Origin>)>,
    pub others: Vec<(PathBuf, Metadata)>,
    pub failed: Vec<(PathBuf, Error)>,
}

/// Returns a directory's entries and its extended attributes.
fn read_directory(path: &Path) -> io::Result<(Listed, Xattrs)> {
    // The empty name adds a slash, which follows a symbolic link.
    let xattrs = xattrs::read_at(&path.join(""), is_portable)?;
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
    Ok((listed, xattrs))
}

impl Context {
    /// Lists a local directory, and prepares its counterpart to be filled.
    pub(super) async fn enter(&self, directory: &mut Directory) -> Result<Listed> {
        let path = directory.path.clone();
        let (listed, xattrs) = task::spawn_blocking(move || read_directory(&path))
            .await
            .map_err(|error| Error::bug("a directory listing task failed").with_source(error))?
            .map_err(|error| local_error(&directory.path, "list", error))?;
        self.transfer
            .copied(&directory.path, path_of(&directory.remote));
        if directory.attr.inode == InodeId::ROOT {
            return Ok(listed);
        }
        let (wanted, options) = attributes::wanted(&directory.meta, xattrs, &self.transfer);
        let mut change =
            Change::read(&self.client, directory.attr.clone(), wanted, options).await?;
        let settler = &self.transfer.settler;
        settler
            .open(&self.client, &mut change, directory.is_new)
            .await?;
        directory.change = Some(change);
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
            mode: directory_mode(path, meta, &self.transfer).into(),
        };
        let mut made: Vec<Result<(Attr, bool)>> = Vec::with_capacity(below.len());
        for some in below.chunks(LIST_OPS_MAX) {
            if let Some(all) = self.all_at_once(some.iter().map(mkdir).collect()).await {
                made.extend(all.into_iter().map(|attr| Ok((attr, true))));
                continue;
            }
            for entry in some {
                let one = match made.last() {
                    Some(Err(error)) if is_unanswered(error.code) => Err(error.clone()),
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
        let count = ops.len();
        let expectations = Vec::new();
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
        let changes = directories
            .iter()
            .filter_map(|one| one.change.clone())
            .collect();
        let settled = self
            .transfer
            .settler
            .settle_all(&self.client, changes)
            .await;
        let mut settled = settled.into_iter();
        let finish = |directory: &Directory| {
            let Some(settled) = directory.change.as_ref().and_then(|_| settled.next()) else {
                return Ok(Vec::new());
            };
            let mut mismatches = settled?.mismatches;
            mismatches.extend(attributes::clamped_time(&directory.meta));
            Ok(mismatches)
        };
        directories.iter().map(finish).collect()
    }
}
