//! Uploads local files and directory trees to the cluster.

mod attributes;
mod directories;
mod entry;

pub(super) use entry::FileKey;

use super::hard_links::HardLinks;
use super::local::Mismatch;
use super::naming::OWNER_ALL;
use super::throttle::Throttled;
use super::transfer::is_silence;
use super::xattrs::Xattrs;
use super::{Copied, Transfer, TreeReport, into_itself, join, local_error, path_of};
use crate::client::Client;
use crate::client::namespace::shown;
use crate::client::publish::PublishOptions;
use crate::file::progress::Progress;
use crate::file::source::Source;
use attributes::mode_of;
use entry::{Entry, Stored, Uploader};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::wire::meta::{Attr, FileKind, NewMode};
use std::collections::HashSet;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::task::JoinSet;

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

async fn put_one(
    client: &Client,
    local: &Path,
    remote: &[u8],
    transfer: &Transfer,
) -> Result<Attr> {
    let progress = &transfer.progress;
    let place = client.resolve_through(remote).await?;
    Progress::add(&progress.files_total, 1);
    progress.walk_done.store(true, Ordering::Relaxed);
    let stored = async {
        let meta = tokio::fs::metadata(local).await;
        let meta = meta.and_then(|meta| match meta.is_file() {
            true => Ok(meta),
            false => Err(io::Error::other("not a regular file")),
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
}

/// Uploads all of `source`, such as the contents of a pipe or device, to a file at `remote` with the given `mode`. A
/// symbolic link at `remote` is followed. `local` names the source in events.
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
        let (parent, name) = (place.parent.inode, &place.name[..]);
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
            mode,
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
    let mut report = TreeReport::default();
    if !meta.is_dir() {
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
    let (attr, is_new) = make_top(client, local, &meta, remote).await?;
    let counting = {
        let (local, progress) = (local.to_path_buf(), transfer.progress.clone());
        tokio::task::spawn_blocking(move || count(&local, &progress))
    };
    let links = transfer.destinations.as_ref();
    let mut upload = Upload {
        context: Arc::new(Context {
            client: client.clone(),
            transfer: transfer.clone(),
            links: links.map(|all| all.uploaded.clone()).unwrap_or_default(),
        }),
        report,
        running: JoinSet::new(),
        destinations: HashSet::from([attr.inode]),
        directories: Vec::new(),
    };
    let top = Directory {
        path: local.to_path_buf(),
        meta,
        remote: remote.to_vec(),
        attr,
        is_new,
        xattrs: Xattrs::new(),
        mismatches: Vec::new(),
    };
    let given_up = upload.walk(top).await;
    let unfinished = upload.finish().await;
    transfer.end(&mut upload.report, local, given_up.or(unfinished));
    if let Err(error) = counting.await {
        tracing::warn!(%error, "cannot compute the size of the tree");
    }
    Ok(upload.report)
}

/// Creates or finds the directory at `remote`, and returns whether it is new.
async fn make_top(
    client: &Client,
    local: &Path,
    meta: &Metadata,
    remote: &[u8],
) -> Result<(Attr, bool)> {
    // Looked up first, because the root and a path that ends in '.' cannot be created.
    let there = match client.stat(remote).await {
        Err(error) if error.code == Code::NotFound => None,
        found => Some(found?),
    };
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
        None => match client.mkdir(remote, mode_of(meta) | OWNER_ALL).await {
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
    for entry in walkdir::WalkDir::new(local).into_iter().flatten() {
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
    /// The extended attributes that are set last.
    xattrs: Xattrs,
    mismatches: Vec<Mismatch>,
}

/// The upload of one tree. It walks depth first while files are transferred in the background.
struct Upload {
    context: Arc<Context>,
    report: TreeReport,
    running: JoinSet<(PathBuf, Result<Copied>)>,
    /// The directories that receive the tree. Walking into them through a mount would never end.
    destinations: HashSet<InodeId>,
    /// Their attributes are set last, when nothing changes in them any more.
    directories: Vec<Directory>,
}

impl Upload {
    /// Returns the reason if it stopped early.
    async fn walk(&mut self, top: Directory) -> Option<Error> {
        let transfer = self.context.transfer.clone();
        let mut stack = vec![top];
        while let Some(mut directory) = stack.pop() {
            if let Some(given_up) = transfer.given_up() {
                return Some(given_up);
            }
            let entered = self.context.enter(&mut directory).await;
            let listed = match entered {
                Ok(listed) => listed,
                Err(error) => {
                    self.fail(directory.path, error);
                    continue;
                }
            };
            for (path, error) in listed.failed {
                self.fail(path, error);
            }
            let (parent, remote) = (directory.attr.inode, directory.remote.clone());
            // The root of the cluster is shared, and keeps its attributes.
            if parent != InodeId::ROOT {
                self.directories.push(directory);
            }
            let cluster = self.context.client.file().cluster;
            let mut below = Vec::new();
            for (path, meta, origin) in listed.directories {
                let ours = origin.filter(|(of, _)| *of == cluster);
                match ours.is_some_and(|(_, inode)| self.destinations.contains(&inode)) {
                    true => {
                        let error = into_itself(shown(&join(&remote, &name_of(&path))));
                        self.fail(path, error);
                    }
                    false => below.push((path, meta)),
                }
            }
            let made = self.context.make_directories(parent, &below).await;
            for ((path, meta), made) in below.into_iter().zip(made) {
                match made {
                    Ok((attr, is_new)) => {
                        self.destinations.insert(attr.inode);
                        stack.push(Directory {
                            remote: join(&remote, &name_of(&path)),
                            path,
                            meta,
                            attr,
                            is_new,
                            xattrs: Xattrs::new(),
                            mismatches: Vec::new(),
                        });
                    }
                    Err(error) => self.fail(path, error),
                }
            }
            for (path, meta) in listed.others {
                if let Some(given_up) = transfer.given_up() {
                    return Some(given_up);
                }
                let name = name_of(&path);
                let entry = Entry {
                    remote: join(&remote, &name),
                    path,
                    meta,
                    parent,
                    name,
                };
                self.begin(entry).await;
            }
        }
        None
    }

    fn fail(&mut self, path: PathBuf, error: Error) {
        let transfer = &self.context.transfer;
        transfer.fail(&mut self.report, path, error);
    }

    async fn begin(&mut self, entry: Entry) {
        while self.running.len() >= self.context.transfer.options.jobs.max(1) {
            self.reap().await;
        }
        let context = self.context.clone();
        self.running.spawn(async move {
            let uploader = Uploader {
                client: &context.client,
                transfer: &context.transfer,
                links: Some(&context.links),
            };
            let stored = uploader.upload(&entry).await;
            let outcome = stored.map(|stored| stored.copied(&entry));
            (entry.path, outcome)
        });
    }

    /// Waits for one running entry.
    async fn reap(&mut self) {
        match self.running.join_next().await {
            Some(Ok((path, outcome))) => {
                let transfer = &self.context.transfer;
                transfer.handle(&mut self.report, path, outcome);
            }
            Some(Err(error)) => {
                let error = Error::bug("an upload task failed").with_source(error);
                self.fail(PathBuf::new(), error);
            }
            None => {}
        }
    }

    /// Waits for all entries and sets the attributes of directories. Returns the reason if it stopped early.
    async fn finish(&mut self) -> Option<Error> {
        while !self.running.is_empty() {
            self.reap().await;
        }
        let context = self.context.clone();
        let directories = std::mem::take(&mut self.directories);
        for some in directories.rchunks(LIST_OPS_MAX) {
            // A full cluster still accepts attributes.
            let given_up = context.transfer.given_up();
            if let Some(silence) = given_up.filter(|error| is_silence(error.code)) {
                return Some(silence);
            }
            let finished = context.finish_directories(some).await;
            for (directory, finished) in some.iter().zip(finished) {
                let reported = finished.and_then(|mut mismatches| {
                    mismatches.extend(directory.mismatches.iter().cloned());
                    let path = path_of(&directory.remote);
                    context.transfer.report_mismatches(path, mismatches)
                });
                match reported {
                    Ok(()) => {
                        self.report.directories += 1;
                        Progress::add(&context.transfer.progress.directories, 1);
                    }
                    Err(error) => self.fail(directory.path.clone(), error),
                }
            }
        }
        None
    }
}

fn name_of(path: &Path) -> Vec<u8> {
    path.file_name().unwrap_or_default().as_bytes().to_vec()
}
