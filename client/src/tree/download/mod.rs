//! Downloads files and directory trees to the local file system.

mod entry;

use super::hard_links::HardLinks;
use super::local::{self, Names, Onto, local_name, parent_of};
use super::transfer::Source;
use super::{Copied, Transfer, TreeReport, into_itself, join, path_of};
use crate::client::Client;
use crate::client::namespace::shown;
use crate::file::progress::Progress;
use entry::{Downloader, Entry};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, DirEntry, FileKind, View};
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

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

async fn get_one(client: &Client, remote: &[u8], local: &Path, transfer: &Transfer) -> Result<u64> {
    let progress = &transfer.progress;
    let attr = stat_file(client, remote).await?;
    Progress::add(&progress.files_total, 1);
    Progress::add(&progress.bytes_total, attr.size);
    progress.walk_done.store(true, Ordering::Relaxed);
    if !transfer.options.replace && local.symlink_metadata().is_ok() {
        let text = format!("{}: already exists", local.display());
        return Err(Error::new(Code::Exists, text));
    }
    let (size, downloader) = (attr.size, single(client, transfer));
    let mut entry = Entry {
        remote: remote.to_vec(),
        parent: None,
        attr,
        local: local.to_path_buf(),
        names: None,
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

/// Downloads one entry that is not a directory, whose attributes `attr` come from a listing of `parent`.
pub(crate) async fn download_entry(
    client: &Client,
    remote: &[u8],
    parent: InodeId,
    attr: &Attr,
    local: &Path,
    transfer: &Arc<Transfer>,
) -> Result<Copied> {
    let entry = Entry {
        remote: remote.to_vec(),
        parent: Some(parent),
        attr: attr.clone(),
        local: local.to_path_buf(),
        names: None,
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
                parent: None,
                attr,
                local: local.to_path_buf(),
                names: claim_operand(transfer, local, false)?,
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
    let made = local::make_top(local);
    if made.is_err() {
        transfer.note(&made);
    }
    made?;
    let links = transfer.destinations.as_ref();
    let mut download = Download {
        context: Arc::new(Context {
            client: client.clone(),
            transfer: transfer.clone(),
            links: links.map(|all| all.downloaded.clone()).unwrap_or_default(),
            long_files: Semaphore::new(LONG_FILES_MAX),
        }),
        report,
        running: JoinSet::new(),
        destinations: HashSet::new(),
        counted: HashSet::new(),
        directories: Vec::new(),
    };
    let mut path = remote.to_vec();
    while path.len() > 1 && path.ends_with(b"/") {
        path.pop();
    }
    let top = download.enter(path, attr, local.to_path_buf())?;
    let given_up = download.walk(top).await;
    let unfinished = download.finish().await;
    let given_up = given_up.or(unfinished);
    transfer.end(&mut download.report, path_of(remote), given_up);
    Ok(download.report)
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
        let saved = match may_ask {
            true => downloader.saved(attr).await,
            false => Ok(bare.clone()),
        };
        let mismatches = local::apply(local, saved.as_ref().unwrap_or(&bare))?;
        saved.and(self.transfer.report_mismatches(local, mismatches))
    }
}

#[derive(Clone)]
struct Directory {
    remote: Vec<u8>,
    attr: Attr,
    local: PathBuf,
}

/// The download of one tree. It walks depth first while files are transferred in the background.
struct Download {
    context: Arc<Context>,
    report: TreeReport,
    running: JoinSet<(Vec<u8>, Result<Copied>)>,
    /// The destination directories that lie on a mount of the source's cluster. Walking into them would never end.
    destinations: HashSet<InodeId>,
    /// The files with several names whose length is part of the progress total.
    counted: HashSet<InodeId>,
    /// Their modes and times are set last, when nothing changes in them any more.
    directories: Vec<Directory>,
}

impl Download {
    /// Returns the reason if it stopped early.
    async fn walk(&mut self, top: Directory) -> Option<Error> {
        let context = self.context.clone();
        let mut stack = vec![top];
        while let Some(directory) = stack.pop() {
            let listed = self.list(&directory, &mut stack).await;
            match listed {
                Ok(None) => {}
                Ok(given_up) => return given_up,
                Err(error) => self.fail(&directory.remote, error),
            }
        }
        let progress = &context.transfer.progress;
        progress.walk_done.store(true, Ordering::Relaxed);
        None
    }

    /// Starts all entries of a directory, and adds its subdirectories to `stack`. Returns the reason if it stopped early.
    async fn list(
        &mut self,
        directory: &Directory,
        stack: &mut Vec<Directory>,
    ) -> Result<Option<Error>> {
        let names = self.context.transfer.names_in(&directory.local)?;
        let mut entries = self.context.client.list(directory.attr.inode, true);
        loop {
            if let Some(given_up) = self.context.transfer.given_up() {
                return Ok(Some(given_up));
            }
            let Some(entry) = entries.next().await? else {
                return Ok(None);
            };
            let path = join(&directory.remote, &entry.name);
            match self.begin(path.clone(), entry, directory, &names).await {
                Ok(below) => stack.extend(below),
                Err(error) => self.fail(&path, error),
            }
        }
    }

    fn fail(&mut self, remote: &[u8], error: Error) {
        let transfer = &self.context.transfer;
        transfer.fail(&mut self.report, path_of(remote).into(), error);
    }

    /// Prepares an existing local directory to be filled.
    fn enter(&mut self, remote: Vec<u8>, attr: Attr, local: PathBuf) -> Result<Directory> {
        let Context {
            client, transfer, ..
        } = &*self.context;
        if client.view() == View::Live {
            self.destinations.extend(client.local_inode(&local));
        }
        if self.destinations.contains(&attr.inode) {
            return Err(into_itself(local.display()));
        }
        // If the directory belongs to another user, its entries report the lack of permission.
        let _ = local::reopen(&local);
        transfer.copied(path_of(&remote), &local);
        let directory = Directory {
            remote,
            attr,
            local,
        };
        self.directories.push(directory.clone());
        Ok(directory)
    }

    /// Starts the download of an entry. Returns it if it is a directory that has to be walked.
    async fn begin(
        &mut self,
        remote: Vec<u8>,
        entry: DirEntry,
        parent: &Directory,
        names: &Arc<Names>,
    ) -> Result<Option<Directory>> {
        let name = local_name(&entry.name)?;
        let local = parent.local.join(name);
        let attr = match entry.attr {
            Some(attr) => attr,
            None => self.context.client.stat_inode(entry.inode).await?,
        };
        if attr.kind == FileKind::Directory {
            if self.destinations.contains(&attr.inode) {
                return Err(into_itself(local.display()));
            }
            names.claim(name, true)?;
            names.existing(name)?;
            local::make_directory(&local)?;
            return self.enter(remote, attr, local).map(Some);
        }
        let progress = &self.context.transfer.progress;
        Progress::add(&progress.files_total, 1);
        names.claim(name, false)?;
        let entry = Entry {
            remote,
            parent: Some(parent.attr.inode),
            attr,
            local,
            names: Some(names.clone()),
        };
        let is_first_name = entry.attr.links <= 1 || self.counted.insert(entry.attr.inode);
        if entry.attr.kind == FileKind::File && is_first_name {
            Progress::add(&progress.bytes_total, entry.attr.size);
        }
        while self.running.len() >= self.context.transfer.options.jobs.max(1) {
            self.reap().await;
        }
        let context = self.context.clone();
        self.running.spawn(async move {
            let outcome = context.downloader().download(&entry).await;
            (entry.remote, outcome)
        });
        Ok(None)
    }

    /// Waits for one running entry.
    async fn reap(&mut self) {
        match self.running.join_next().await {
            Some(Ok((remote, outcome))) => {
                let transfer = &self.context.transfer;
                transfer.handle(&mut self.report, path_of(&remote).into(), outcome);
            }
            Some(Err(error)) => {
                let error = Error::bug("a download task failed").with_source(error);
                self.fail(&[], error);
            }
            None => {}
        }
    }

    /// Waits for all entries and sets the metadata of directories. Returns the reason if something was left out.
    async fn finish(&mut self) -> Option<Error> {
        while !self.running.is_empty() {
            self.reap().await;
        }
        let given_up = self.context.transfer.given_up();
        let mut left = false;
        // Deepest first, because a finished directory may no longer be searchable.
        for directory in std::mem::take(&mut self.directories).into_iter().rev() {
            left |= directory.attr.has_xattrs && given_up.is_some();
            let may_ask = given_up.is_none();
            let finished = self.context.finish_directory(&directory, may_ask).await;
            match finished {
                Ok(()) => {
                    self.report.directories += 1;
                    Progress::add(&self.context.transfer.progress.directories, 1);
                }
                Err(error) => self.fail(&directory.remote, error),
            }
        }
        given_up.filter(|_| left)
    }
}
