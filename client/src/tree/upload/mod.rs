//! Uploads local files and directory trees to the cluster.

mod attributes;
mod directories;
mod entry;
mod schedule;

pub(crate) use attributes::upload_options;
pub(super) use entry::FileKey;

use super::hard_links::HardLinks;
use super::preserve::Change;
use super::throttle::Throttled;
use super::{Copied, Transfer, TreeReport, into_itself, local_error, path_of};
use crate::client::Client;
use crate::client::files::publish::PublishOptions;
use crate::client::namespace::{if_found, shown};
use crate::file::progress::Progress;
use crate::file::source::Source;
use attributes::directory_mode;
use entry::{Entry, Stored, Uploader};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::task::{self, BoxFuture};
use quarry_common::wire::meta::{Attr, FileKind, NewMode};
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Uploads the regular file `local` to `remote`, with its mode, times and `user.` extended attributes. A symbolic link
/// at `remote` is followed. For pipes and devices, see [`put_stream`].
///
/// # Errors
/// As for [`Client::publish`], and local file system errors, which name the file. It is also an error if the file
/// changes during the upload: if it shrank, nothing is stored; otherwise the data that was read is stored.
pub async fn put_file(
    client: &Client,
    local: &Path,
    remote: &[u8],
    transfer: &Transfer,
) -> Result<Attr> {
    let stored = put_one(client, local, remote, transfer).await;
    transfer.note(&stored);
    stored
}

#[inline(never)]
fn put_one<'a>(
    client: &'a Client,
    local: &'a Path,
    remote: &'a [u8],
    transfer: &'a Transfer,
) -> BoxFuture<'a, Result<Attr>> {
    Box::pin(async move {
        let progress = &transfer.progress;
        let place = client.resolve_through(remote).await?;
        Progress::add(&progress.files_total, 1);
        progress.walk_done.store(true, Ordering::Relaxed);
        let stored = async {
            let meta = tokio::fs::metadata(local).await;
            let meta = meta.and_then(|meta| {
                if meta.is_file() {
                    Ok(meta)
                } else {
                    Err(io::Error::other("not a regular file"))
                }
            });
            let meta = meta.map_err(|error| local_error(local, "read", error))?;
            Progress::add(&progress.bytes_total, meta.len());
            let entry = Entry {
                path: local.to_path_buf(),
                meta,
                parent: place.parent.inode,
                name: place.name,
                remote: remote.to_vec(),
            };
            match single(client, transfer).upload(&entry).await? {
                Stored::New(attr) => Ok(attr),
                Stored::Linked(inode) => {
                    Progress::add(&progress.bytes, entry.meta.len());
                    client.stat_inode(inode).await
                }
                Stored::Skipped(why) => Err(Error::new(Code::NotPermitted, why)),
            }
        };
        let attr = stored.await.map_err(|error| error.context(shown(remote)))?;
        Progress::add(&progress.files, 1);
        Ok(attr)
    })
}

/// Uploads all of `source`, such as the contents of a pipe or device, to a file at `remote` with the given `mode`. A
/// symbolic link at `remote` is followed. `local` names the source in events. With [`NewMode::keeping_access`], an
/// existing file keeps its mode, owner, group and ACL.
///
/// # Errors
/// As for [`Client::publish`]. The upload is not retried, because the source cannot be read again.
pub async fn put_stream(
    client: &Client,
    source: impl Source,
    local: &Path,
    remote: &[u8],
    mode: NewMode,
    transfer: &Transfer,
) -> Result<Attr> {
    let progress = &transfer.progress;
    let stored = async {
        let place = client.resolve_through(remote).await?;
        let parent = place.parent.inode;
        let name = &place.name[..];
        Progress::add(&progress.files_total, 1);
        // No two streams are the same source.
        transfer.claim((parent, name), remote, (u64::MAX, rand::random()))?;
        let replace = transfer.options.replace;
        // These would otherwise show only after the source has been consumed.
        match &place.attr {
            Some(there) if there.kind == FileKind::Directory => {
                return Err(Error::new(Code::IsDirectory, "is a directory"));
            }
            Some(_) if !replace => return Err(Error::new(Code::Exists, "already exists")),
            _ => {}
        }
        let options = PublishOptions {
            mode: mode.replacing(place.attr.as_ref()),
            replace,
            progress: Some(progress.clone()),
            ..PublishOptions::default()
        };
        let source = Throttled::new(source, transfer);
        client.publish_at(parent, name, source, &options).await
    };
    let stored = stored.await;
    transfer.note(&stored);
    let attr = stored.map_err(|error| error.context(shown(remote)))?;
    Progress::add(&progress.files, 1);
    transfer.copied(local, path_of(remote));
    Ok(attr)
}

/// An uploader for an entry that is not part of a tree.
fn single<'a>(client: &'a Client, transfer: &'a Transfer) -> Uploader<'a> {
    Uploader {
        client,
        transfer,
        links: transfer.destinations.as_ref().map(|all| &*all.uploaded),
    }
}

/// Uploads one entry that is not a directory to `name` in the directory `parent`. Messages name it by its local path.
pub(crate) async fn upload_entry(
    client: &Client,
    local: &Path,
    meta: &Metadata,
    parent: InodeId,
    name: &[u8],
    transfer: &Arc<Transfer>,
) -> Result<Copied> {
    let entry = Entry {
        path: local.to_path_buf(),
        meta: meta.clone(),
        parent,
        name: name.to_vec(),
        remote: local.as_os_str().as_bytes().to_vec(),
    };
    let stored = single(client, transfer).upload(&entry).await?;
    Ok(stored.copied(&entry))
}

/// Recursively uploads `local` to `remote`. Directories are created or merged, and files are replaced.
///
/// Entries that fail are listed in the report and do not stop the upload.
///
/// # Errors
/// Only if the upload cannot start: `local` cannot be read, or `remote` cannot be created or lies inside `local` by way of
/// a mount.
pub async fn put_tree(
    client: &Client,
    local: &Path,
    remote: &[u8],
    transfer: &Arc<Transfer>,
) -> Result<TreeReport> {
    put_tree_boxed(client, local, remote, transfer).await
}

#[inline(never)]
fn put_tree_boxed<'a>(
    client: &'a Client,
    local: &'a Path,
    remote: &'a [u8],
    transfer: &'a Arc<Transfer>,
) -> BoxFuture<'a, Result<TreeReport>> {
    Box::pin(async move {
        // A dangling symbolic link is copied as a link.
        let meta = std::fs::metadata(local).or_else(|_| local.symlink_metadata());
        let meta = meta.map_err(|error| local_error(local, "read", error))?;
        if meta.is_file() {
            let attr = put_file(client, local, remote, transfer).await?;
            return Ok(TreeReport {
                files: 1,
                bytes: attr.size,
                ..TreeReport::default()
            });
        }
        if !meta.is_dir() {
            let mut report = TreeReport::default();
            let place = client.resolve_parent(remote).await?;
            Progress::add(&transfer.progress.files_total, 1);
            let entry = Entry {
                path: local.to_path_buf(),
                meta,
                parent: place.parent.inode,
                name: place.name,
                remote: remote.to_vec(),
            };
            let stored = single(client, transfer).upload(&entry).await?;
            let copied = stored.copied(&entry);
            transfer.handle(&mut report, entry.path, Ok(copied));
            return Ok(report);
        }
        let mode = directory_mode(local, &meta, transfer);
        let (attr, is_new) = make_top(client, local, mode, remote).await?;
        let counting = {
            let local = local.to_path_buf();
            let progress = transfer.progress.clone();
            task::spawn_blocking(move || count(&local, &progress))
        };
        let links = transfer.destinations.as_ref();
        let context = Context {
            client: client.clone(),
            transfer: transfer.clone(),
            links: links.map(|all| all.uploaded.clone()).unwrap_or_default(),
        };
        let top = Directory {
            path: local.to_path_buf(),
            meta,
            remote: remote.to_vec(),
            attr,
            is_new,
            change: None,
        };
        let (mut report, given_up) = schedule::run(context, top).await;
        transfer.end(&mut report, local, given_up);
        if let Err(error) = counting.await {
            tracing::warn!(%error, "cannot compute the size of the tree");
        }
        Ok(report)
    })
}

/// Creates or finds the directory at `remote`, and returns whether it is new.
async fn make_top(client: &Client, local: &Path, mode: u16, remote: &[u8]) -> Result<(Attr, bool)> {
    // Looked up first, because the root and a path that ends in '.' cannot be created.
    let there = if_found(client.stat(remote).await)?;
    if let Some(source) = client.local_inode(local) {
        let nearest = match &there {
            Some(there) => there.inode,
            None => client.resolve_parent(remote).await?.parent.inode,
        };
        if client.is_within(nearest, source).await? {
            return Err(into_itself(shown(remote)).context(local.display()));
        }
    }
    let (top, is_new) = match there {
        Some(there) => (there, false),
        None => match client.mkdir(remote, mode).await {
            Err(error) if error.code == Code::Exists => (client.stat(remote).await?, false),
            made => (made?, true),
        },
    };
    if top.kind != FileKind::Directory {
        let text = format!("{}: exists and is not a directory", shown(remote));
        return Err(Error::new(Code::NotDirectory, text));
    }
    Ok((top, is_new))
}

/// Adds up the size of the tree for the progress display. The upload itself reports failures.
fn count(local: &Path, progress: &Progress) {
    // By default, the walk of a deep tree would take the descriptors that the upload needs.
    let walk = walkdir::WalkDir::new(local).max_open(10);
    for entry in walk.into_iter().flatten() {
        if entry.file_type().is_dir() {
            continue;
        }
        Progress::add(&progress.files_total, 1);
        if entry.file_type().is_file()
            && let Ok(meta) = entry.metadata()
        {
            Progress::add(&progress.bytes_total, meta.len());
        }
    }
    progress.walk_done.store(true, Ordering::Relaxed);
}

struct Context {
    client: Client,
    transfer: Arc<Transfer>,
    links: Arc<HardLinks<FileKey, InodeId>>,
}

/// A local directory and its counterpart in the cluster.
struct Directory {
    path: PathBuf,
    meta: Metadata,
    remote: Vec<u8>,
    attr: Attr,
    is_new: bool,
    /// The metadata that it gets last. The root of the cluster keeps its own.
    change: Option<Change>,
}

fn name_of(path: &Path) -> Vec<u8> {
    path.file_name().unwrap_or_default().as_bytes().to_vec()
}
