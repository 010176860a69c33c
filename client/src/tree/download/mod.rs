//! Downloads files and directory trees to the local file system.

mod entry;
mod schedule;

use super::hard_links::HardLinks;
use super::local::{self, Names, Onto, parent_of};
use super::transfer::Source;
use super::{Copied, Transfer, TreeReport, into_itself, path_of};
use crate::client::Client;
use crate::client::namespace::dir::Content;
use crate::client::namespace::shown;
use crate::file::progress::Progress;
use entry::{Downloader, Entry};
use quarry_common::byte_path;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{Attr, FileKind, View};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::Semaphore;

/// The number of long files that a tree downloads at a time. Each has its own read-ahead.
const LONG_FILES_MAX: usize = 4;

/// Downloads the file at `remote` to `local`, with its mode and times, and returns its length.
///
/// The local file appears atomically. A symbolic link at `local` is followed, and an existing device or pipe, or a
/// descriptor such as `/dev/stdout`, receives the data. Metadata that the local file system cannot represent is reported
/// as a [`TransferEvent::Warning`](crate::TransferEvent::Warning).
///
/// # Errors
/// - `IsDirectory` if either path is a directory.
/// - `Exists` if `local` exists and [`TreeOptions::replace`](crate::TreeOptions::replace) is false.
/// - `Io` if some of the data has no readable replica.
/// - `Busy` if the file kept changing. The data that was read is kept.
/// - `NotPermitted` or `NoAttribute` if the file was written, but its owner or an extended attribute was refused.
/// - Local file system errors, which name the file.
pub async fn get_file(
    client: &Client,
    remote: &[u8],
    local: &Path,
    transfer: &Transfer,
) -> Result<u64> {
    let fetched = get_one(client, remote, local, transfer).await;
    transfer.note(&fetched);
    fetched
}

#[inline(never)]
fn get_one<'a>(
    client: &'a Client,
    remote: &'a [u8],
    local: &'a Path,
    transfer: &'a Transfer,
) -> BoxFuture<'a, Result<u64>> {
    Box::pin(async move {
        let progress = &transfer.progress;
        let attr = stat_file(client, remote).await?;
        Progress::add(&progress.files_total, 1);
        Progress::add(&progress.bytes_total, attr.size);
        progress.walk_done.store(true, Ordering::Relaxed);
        if !transfer.options.replace && local.symlink_metadata().is_ok() {
            let text = format!("{}: already exists", local.display());
            return Err(Error::new(Code::Exists, text));
        }
        let size = attr.size;
        let downloader = single(client, transfer);
        let mut entry = Entry {
            remote: remote.to_vec(),
            attr,
            local: local.to_path_buf(),
            ..Entry::default()
        };
        let len = match local::onto(local)? {
            Onto::Stream(stream) => downloader.stream(&entry, stream).await?,
            Onto::Name(path) => {
                entry.names = claim_operand(transfer, &path, false)?;
                entry.local = path;
                match downloader.download(&entry).await? {
                    Copied::File(len) => len,
                    Copied::Link | Copied::Skipped(_) => {
                        Progress::add(&progress.bytes, size);
                        size
                    }
                }
            }
        };
        Progress::add(&progress.files, 1);
        Ok(len)
    })
}

/// A downloader for an entry that is not part of a tree.
fn single<'a>(client: &'a Client, transfer: &'a Transfer) -> Downloader<'a> {
    Downloader {
        client,
        transfer,
        links: transfer.destinations.as_ref().map(|all| &*all.downloaded),
        long_files: None,
    }
}

/// Reserves the destination of a file or tree, if the transfer has other sources.
fn claim_operand(
    transfer: &Transfer,
    path: &Path,
    is_directory: bool,
) -> Result<Option<Arc<Names>>> {
    let Some(name) = path.file_name().filter(|_| transfer.destinations.is_some()) else {
        return Ok(None);
    };
    let names = transfer.names_in(parent_of(path))?;
    names.claim(name, is_directory)?;
    Ok(Some(names))
}

/// Downloads one entry that is not a directory, whose attributes and `content` come from a listing of `parent`.
pub(crate) async fn download_entry(
    client: &Client,
    remote: &[u8],
    parent: InodeId,
    (attr, content): (&Attr, Option<&Content>),
    local: &Path,
    transfer: &Arc<Transfer>,
) -> Result<Copied> {
    let entry = Entry {
        remote: remote.to_vec(),
        parent: Some(parent),
        attr: attr.clone(),
        content: content.cloned(),
        local: local.to_path_buf(),
        ..Entry::default()
    };
    single(client, transfer).download(&entry).await
}

/// The attributes of the regular file at a path.
async fn stat_file(client: &Client, remote: &[u8]) -> Result<Attr> {
    let attr = client.stat(remote).await?;
    match attr.kind {
        FileKind::File => Ok(attr),
        FileKind::Directory => {
            let text = format!("{}: is a directory", shown(remote));
            Err(Error::new(Code::IsDirectory, text))
        }
        _ => {
            let text = format!("{}: not a regular file", shown(remote));
            Err(Error::new(Code::Invalid, text))
        }
    }
}

/// Recursively downloads `remote` to `local`. Directories are created or merged, and regular files are replaced. Other
/// conflicting entries below `local` are left in place and never followed.
///
/// Entries that fail are listed in the report and do not stop the download, unless the local file system is full. Of two
/// names that the local file system treats as equal, the second fails.
///
/// # Errors
/// Only if the download cannot start: `remote` does not exist, or `local` cannot be created or lies inside `remote` by
/// way of a mount.
pub async fn get_tree(
    client: &Client,
    remote: &[u8],
    local: &Path,
    transfer: &Arc<Transfer>,
) -> Result<TreeReport> {
    get_tree_boxed(client, remote, local, transfer).await
}

#[inline(never)]
fn get_tree_boxed<'a>(
    client: &'a Client,
    remote: &'a [u8],
    local: &'a Path,
    transfer: &'a Arc<Transfer>,
) -> BoxFuture<'a, Result<TreeReport>> {
    Box::pin(async move {
        let attr = match client.stat(remote).await {
            // A dangling symbolic link is copied as a link.
            Err(error) if error.code == Code::NotFound => client.lstat(remote).await?,
            found => found?,
        };
        let mut report = TreeReport::default();
        match attr.kind {
            FileKind::Directory => {}
            FileKind::File => {
                report.bytes = get_file(client, remote, local, transfer).await?;
                report.files = 1;
                return Ok(report);
            }
            _ => {
                Progress::add(&transfer.progress.files_total, 1);
                let entry = Entry {
                    remote: remote.to_vec(),
                    attr,
                    local: local.to_path_buf(),
                    names: claim_operand(transfer, local, false)?,
                    ..Entry::default()
                };
                let copied = single(client, transfer).download(&entry).await?;
                transfer.handle(&mut report, path_of(remote).into(), Ok(copied));
                return Ok(report);
            }
        }
        if client.view() == View::Live && client.contains_local(attr.inode, local).await? {
            return Err(into_itself(local.display()).context(shown(remote)));
        }
        if let Some(names) = claim_operand(transfer, local, true)? {
            names.existing(local.file_name().unwrap_or_default())?;
        }
        let is_new = !local.exists();
        let made = local::make_top(local);
        if made.is_err() {
            transfer.note(&made);
        }
        made?;
        let links = transfer.destinations.as_ref();
        let context = Context {
            client: client.clone(),
            transfer: transfer.clone(),
            links: links.map(|all| all.downloaded.clone()).unwrap_or_default(),
            long_files: Semaphore::new(LONG_FILES_MAX),
        };
        let top = Directory {
            remote: byte_path::trim_end(remote).to_vec(),
            attr,
            local: local.to_path_buf(),
            is_new,
        };
        let (mut report, given_up) = schedule::run(context, top).await?;
        transfer.end(&mut report, path_of(remote), given_up);
        Ok(report)
    })
}

struct Context {
    client: Client,
    transfer: Arc<Transfer>,
    links: Arc<HardLinks<Source, PathBuf>>,
    long_files: Semaphore,
}

impl Context {
    fn downloader(&self) -> Downloader<'_> {
        Downloader {
            client: &self.client,
            transfer: &self.transfer,
            links: Some(&self.links),
            long_files: Some(&self.long_files),
        }
    }

    /// Sets the metadata of a directory. `may_ask` says whether the cluster is asked for its extended attributes.
    async fn finish_directory(&self, directory: &Directory, may_ask: bool) -> Result<()> {
        let Directory { attr, local, .. } = directory;
        let downloader = self.downloader();
        let bare = downloader.saved_without_xattrs(attr);
        let saved = if may_ask { downloader.saved(attr).await } else { Ok(bare.clone()) };
        let mismatches = local::apply(local, saved.as_ref().unwrap_or(&bare))?;
        saved.and(self.transfer.report_mismatches(local, mismatches))
    }
}

/// A directory in the cluster and its local counterpart.
struct Directory {
    remote: Vec<u8>,
    attr: Attr,
    local: PathBuf,
    /// Whether this download has created the local directory.
    is_new: bool,
}
