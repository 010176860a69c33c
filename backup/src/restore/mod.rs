//! Restores a backup to the local file system or into a cluster.

pub mod cluster;
pub(crate) mod compare;
mod guard;
pub mod local;
mod private;
mod warnings;

pub use warnings::Warnings;

use crate::format::contents::Contents;
use crate::format::entry::{Entry, Node};
use crate::format::settings;
use crate::repository::blobs::Blobs;
use crate::repository::{each, failed_task};
use guard::check_is_not_repository;
use quarry_client::local::{Aspect, is_out_of_space};
use quarry_client::preserve::Metadata;
use quarry_client::{Progress, escaped};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use rustix::io::Errno;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Batches that are restored concurrently.
const JOBS: usize = 32;

/// Small files of one directory are created sequentially, in batches of up to this many files or bytes. Concurrent
/// creates would only contend for the directory.
const RUN_FILES_MAX: usize = 64;
const RUN_LEN_MAX: u64 = 1 << 20;

/// Longer files count against `LONG_FILES_MAX`, because each prefetches.
const LONG_FILE_LEN: u64 = 4 << 20;
const LONG_FILES_MAX: usize = 4;

/// The target of a restore. Existing entries are never overwritten, and entries that have the contents of the
/// backup are accepted, so an interrupted restore can be run again.
///
/// From every method, `NoAttribute` means that the entry is in place but the destination refused some of its metadata.
pub trait Destination: Send + Sync + 'static {
    /// A handle to a directory in the destination.
    type Folder: Clone + Send + Sync + 'static;

    /// Creates a directory that stays private until it is finished, or opens the existing one.
    fn folder(
        &self,
        parent: &Self::Folder,
        entry: &Entry,
    ) -> impl Future<Output = Result<Self::Folder>> + Send;

    /// Whether a directory has entries other than `names`.
    fn has_others(
        &self,
        folder: &Self::Folder,
        names: &HashSet<&[u8]>,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Creates a regular file atomically.
    fn file(
        &self,
        parent: &Self::Folder,
        entry: &Entry,
        blobs: &Arc<Blobs>,
        contents: &Contents,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Creates a symbolic link or a special file.
    fn other(
        &self,
        parent: &Self::Folder,
        entry: &Entry,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Creates a hard link to a restored file. After `NotSupported` or `Exists`, the name is restored as a separate file.
    fn link(
        &self,
        first: &(Self::Folder, Vec<u8>),
        parent: &Self::Folder,
        entry: &Entry,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Sets a directory's attributes once its contents are restored.
    fn finish(
        &self,
        folder: &Self::Folder,
        entry: &Entry,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Announces the entries that will be restored into a directory. If `is_finished` is true, [`Destination::finish`]
    /// will set its mode, so it may be made writable until then.
    fn prepare(
        &self,
        _folder: &Self::Folder,
        _entries: &[Entry],
        _is_finished: bool,
    ) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Removes from a directory the access that `entry` does not grant, before it is filled and finished.
    fn restrict(
        &self,
        _folder: &Self::Folder,
        _entry: &Entry,
    ) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// The inode number and the permissions of a directory that the restore did not create, and must not open to more users.
    #[doc(hidden)]
    fn guarded(
        &self,
        _folder: &Self::Folder,
    ) -> impl Future<Output = Result<Option<(u64, Metadata)>>> + Send {
        async { Ok(None) }
    }

    /// Reads up to `len` bytes of a regular file that was in a directory before the restore, if that is possible.
    fn peek(
        &self,
        _folder: &Self::Folder,
        _name: &str,
        _len: usize,
    ) -> impl Future<Output = Option<Vec<u8>>> + Send {
        async { None }
    }

    /// Where differences from the backup are recorded that are not errors.
    fn warnings(&self) -> Option<&Warnings> {
        None
    }
}

/// The paths that could not be restored, each with its error.
pub type Failures = Vec<(Vec<u8>, Error)>;

/// Looks up a path in a backup.
///
/// # Errors
/// `NotFound`; errors from reading the repository.
pub async fn find(blobs: &Blobs, root: &Entry, path: &[u8]) -> Result<Entry> {
    let mut found = root.clone();
    for name in path
        .split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty())
    {
        let not_there = || {
            let text = format!(
                "{}: not in the backup (paths are relative to the directory that was backed up)",
                escaped(path)
            );
            Error::new(Code::NotFound, text)
        };
        let Node::Directory { contents, .. } = &found.node else {
            return Err(not_there());
        };
        let entries = blobs.entries(contents).await?;
        let entry = entries.into_iter().find(|entry| entry.name == name);
        found = entry.ok_or_else(not_there)?;
    }
    Ok(found)
}

/// Whether an error affects only one entry, so that the restore can continue.
fn affects_one_entry(error: &Error) -> bool {
    match error.code {
        Code::ChecksumMismatch
        | Code::Malformed
        | Code::Exists
        | Code::AccessDenied
        | Code::NotPermitted
        | Code::NotSupported
        | Code::Invalid
        | Code::NameTooLong
        | Code::NotFound
        | Code::NoAttribute
        | Code::TooBig
        | Code::FileTooBig => true,
        // File systems differ in the names, lengths and file types that they refuse, and in the errno for that.
        Code::Io => local_errno(error).is_some_and(|errno| !affects_whole_disk(errno)),
        _ => false,
    }
}

/// Whether an entry is in place after `done`, even if it lacks some metadata.
fn is_in_place(done: &Result<()>) -> bool {
    let error = done.as_ref().err();
    error.is_none_or(|error| error.code == Code::NoAttribute)
}

/// The error for an entry that is in the way. `what` describes it, as in "a symbolic link".
fn in_the_way(name: impl std::fmt::Display, what: &str) -> Error {
    let text = format!(
        "{name}: already exists and differs from the backup ({what}); a restore never overwrites: move it away, or \
         choose another destination"
    );
    Error::new(Code::Exists, text)
}

/// Adds the remedy to the error of a full destination.
fn with_remedy(mut error: Error) -> Error {
    if is_out_of_space(&error) {
        error.text += ": free up space there and run the restore again, which keeps the files that are complete";
    }
    error
}

/// The errno of a local I/O error.
fn local_errno(error: &Error) -> Option<Errno> {
    let source = error.source.as_ref()?.downcast_ref::<io::Error>()?;
    Errno::from_io_error(source)
}

/// Whether an error means that the disk is full, read-only, broken or gone.
fn affects_whole_disk(errno: Errno) -> bool {
    let of_all = [
        Errno::NOSPC,
        Errno::DQUOT,
        Errno::ROFS,
        Errno::IO,
        Errno::NOTCONN,
    ];
    of_all.contains(&errno)
}

/// Restores one non-directory entry into an existing directory.
///
/// # Errors
/// Errors of the repository and of the destination.
pub async fn restore_one<D: Destination>(
    blobs: &Arc<Blobs>,
    entry: &Entry,
    destination: &D,
    parent: &D::Folder,
    progress: &Progress,
) -> Result<()> {
    let (len, done) = match &entry.node {
        Node::File { len, contents, .. } => {
            (*len, destination.file(parent, entry, blobs, contents).await)
        }
        _ => (0, destination.other(parent, entry).await),
    };
    if is_in_place(&done) {
        progress.bytes.fetch_add(len, Ordering::Relaxed);
        progress.files.fetch_add(1, Ordering::Relaxed);
    }
    done
}

/// Restores the contents of a backed-up directory into `top`. Also sets the attributes of `top`, unless it has other
/// entries, as a shared directory such as `/tmp` does.
///
/// # Errors
/// Errors that end the restore, such as an unreachable repository or a full destination.
pub async fn restore<D: Destination>(
    blobs: &Arc<Blobs>,
    root: &Entry,
    destination: &Arc<D>,
    top: D::Folder,
    progress: &Arc<Progress>,
) -> Result<Failures> {
    if let Node::Directory { below, .. } = &root.node {
        progress.files_total.store(below.files, Ordering::Relaxed);
        progress.bytes_total.store(below.bytes, Ordering::Relaxed);
        progress.walk_done.store(true, Ordering::Relaxed);
    }
    let mut restoring = Restoring {
        context: Arc::new(Context {
            blobs: blobs.clone(),
            destination: destination.clone(),
            progress: progress.clone(),
            long_files: Semaphore::new(LONG_FILES_MAX),
        }),
        running: JoinSet::new(),
        run: (Vec::new(), 0),
        first_names: HashMap::new(),
        second_names: Vec::new(),
        folders: BTreeMap::new(),
        failed: Vec::new(),
    };
    restoring.walk(root, top).await.map_err(with_remedy)?;
    restoring.finish().await.map_err(with_remedy)
}

/// Whether a directory has entries other than the ones being restored.
async fn is_shared<D: Destination>(
    destination: &D,
    folder: &D::Folder,
    entries: &[Entry],
) -> Result<bool> {
    let names: HashSet<&[u8]> = entries.iter().map(|entry| &entry.name[..]).collect();
    destination.has_others(folder, &names).await
}

struct Context<D: Destination> {
    blobs: Arc<Blobs>,
    destination: Arc<D>,
    progress: Arc<Progress>,
    long_files: Semaphore,
}

/// An entry to restore.
struct Job<D: Destination> {
    parent: D::Folder,
    path: Vec<u8>,
    entry: Entry,
}

/// A name in a directory.
type Name<D> = (<D as Destination>::Folder, Vec<u8>);

/// A created directory, its path in the backup, and the entry with its final attributes.
type Unfinished<D> = (<D as Destination>::Folder, Vec<u8>, Entry);

/// Finished jobs with their results.
type Made<D> = Vec<(Job<D>, Result<()>)>;

struct Restoring<D: Destination> {
    context: Arc<Context<D>>,
    running: JoinSet<Made<D>>,
    /// The next batch and its size in bytes.
    run: (Vec<Job<D>>, u64),
    /// Hard-linked files that were started, with their location once they exist.
    first_names: HashMap<InodeId, Option<Name<D>>>,
    second_names: Vec<Job<D>>,
    /// By depth, because a finished directory may no longer be searchable.
    folders: BTreeMap<usize, Vec<Unfinished<D>>>,
    failed: Failures,
}

impl<D: Destination> Restoring<D> {
    async fn walk(&mut self, root: &Entry, top: D::Folder) -> Result<()> {
        let mut stack = vec![(top, Vec::new(), 0, settings::without(root.clone()))];
        while let Some((folder, path, depth, mut entry)) = stack.pop() {
            let entries = match &entry.node {
                Node::Directory { contents, .. } => self.context.blobs.entries(contents).await,
                _ => Err(Error::new(Code::NotDirectory, "not a directory")),
            };
            let entries = match entries {
                Ok(entries) => entries,
                Err(error) => {
                    self.fail(path.clone(), error)?;
                    Vec::new()
                }
            };
            let destination = &*self.context.destination;
            let checked = check_is_not_repository(&self.context.blobs, destination, &folder).await;
            if let Err(error) = checked {
                self.fail(path, error)?;
                continue;
            }
            let is_finished = depth > 0 || !is_shared(destination, &folder, &entries).await?;
            if is_finished {
                if let Err(error) =
                    private::keep(destination, (&folder, &path), &mut entry, &entries).await
                {
                    self.fail(path, error)?;
                    continue;
                }
                destination.restrict(&folder, &entry).await?;
            } else if let Some(warnings) = destination.warnings() {
                warnings.note_shared(&entry);
            }
            destination.prepare(&folder, &entries, is_finished).await?;
            if is_finished {
                let finished = self.folders.entry(depth).or_default();
                finished.push((folder.clone(), path.clone(), entry));
            }
            let mut below = Vec::new();
            for entry in entries {
                let path = [&path[..], b"/", &entry.name].concat();
                if !matches!(entry.node, Node::Directory { .. }) {
                    let parent = folder.clone();
                    self.begin(Job {
                        parent,
                        path,
                        entry,
                    })
                    .await?;
                    continue;
                }
                match self.context.destination.folder(&folder, &entry).await {
                    Ok(made) => below.push((made, path, depth + 1, entry)),
                    Err(error) => self.fail(path, error)?,
                }
            }
            self.end_run().await?;
            // Visit them in storage order, so that packs are read sequentially.
            stack.extend(below);
        }
        Ok(())
    }

    fn fail(&mut self, path: Vec<u8>, error: Error) -> Result<()> {
        if !affects_one_entry(&error) {
            return Err(error);
        }
        let path = if path.is_empty() { b"/".to_vec() } else { path };
        self.failed.push((path, error));
        Ok(())
    }

    async fn begin(&mut self, job: Job<D>) -> Result<()> {
        if job.entry.several_names {
            if self.first_names.contains_key(&job.entry.inode) {
                self.second_names.push(job);
                return Ok(());
            }
            self.first_names.insert(job.entry.inode, None);
        }
        let len = match &job.entry.node {
            Node::File { len, .. } => *len,
            _ => 0,
        };
        let (jobs, run_len) = &mut self.run;
        jobs.push(job);
        *run_len = run_len.saturating_add(len);
        if jobs.len() >= RUN_FILES_MAX || *run_len >= RUN_LEN_MAX {
            self.end_run().await
        } else {
            Ok(())
        }
    }

    /// Starts the current batch.
    async fn end_run(&mut self) -> Result<()> {
        let (jobs, _) = std::mem::take(&mut self.run);
        if jobs.is_empty() {
            return Ok(());
        }
        while self.running.len() >= JOBS {
            self.reap().await?;
        }
        let context = self.context.clone();
        self.running.spawn(async move {
            let mut made = Vec::with_capacity(jobs.len());
            for job in jobs {
                let done = context.make(&job).await;
                let is_over = done.as_ref().is_err_and(|error| !affects_one_entry(error));
                made.push((job, done));
                if is_over {
                    break;
                }
            }
            made
        });
        Ok(())
    }

    async fn reap(&mut self) -> Result<()> {
        let Some(done) = self.running.join_next().await else {
            return Ok(());
        };
        let mut made = done.map_err(failed_task)?.into_iter();
        made.try_for_each(|(job, done)| self.handle(job, done))
    }

    /// Records the result of one job.
    fn handle(&mut self, job: Job<D>, done: Result<()>) -> Result<()> {
        if is_in_place(&done) && job.entry.several_names {
            let place = (job.parent, job.entry.name);
            self.first_names.insert(job.entry.inode, Some(place));
        }
        match done {
            Ok(()) => Ok(()),
            Err(error) => self.fail(job.path, error),
        }
    }

    async fn finish(mut self) -> Result<Failures> {
        while !self.running.is_empty() {
            self.reap().await?;
        }
        for job in std::mem::take(&mut self.second_names) {
            // If the first name could not be created, this one takes its place.
            let done = match self.first_names.get(&job.entry.inode) {
                Some(Some(first)) => self.context.link(first, &job).await,
                _ => self.context.make(&job).await,
            };
            self.handle(job, done)?;
        }
        for (_, folders) in std::mem::take(&mut self.folders).into_iter().rev() {
            let finished = each(folders, JOBS, |(folder, path, entry)| {
                let context = self.context.clone();
                async move {
                    let finished = context.destination.finish(&folder, &entry).await;
                    context.progress.directories.fetch_add(1, Ordering::Relaxed);
                    Ok((path, finished))
                }
            });
            for (path, finished) in finished.await? {
                if let Err(error) = finished {
                    self.fail(path, error)?;
                }
            }
        }
        Ok(self.failed)
    }
}

impl<D: Destination> Context<D> {
    /// Restores a further name of a file, as a separate file if the destination cannot link it.
    async fn link(&self, first: &Name<D>, job: &Job<D>) -> Result<()> {
        let why = match self.destination.link(first, &job.parent, &job.entry).await {
            Err(error) if error.code == Code::NotSupported => "the destination cannot create it",
            Err(error) if error.code == Code::CrossDevice => "its other name is in another shard",
            Err(error) if error.code == Code::Exists => "a separate file was already there",
            linked => {
                linked?;
                self.progress.files.fetch_add(1, Ordering::Relaxed);
                return Ok(());
            }
        };
        let done = self.make(job).await;
        if let (true, Some(warnings)) = (is_in_place(&done), self.destination.warnings()) {
            let text = format!("has the right contents but is not a hard link: {why}");
            warnings.add(escaped(&job.path), Aspect::HardLink, text);
        }
        done
    }

    async fn make(&self, job: &Job<D>) -> Result<()> {
        let _turn = match &job.entry.node {
            Node::File { len, .. } if *len > LONG_FILE_LEN => Some(self.long_files.acquire().await),
            _ => None,
        };
        let Job { parent, entry, .. } = job;
        restore_one(
            &self.blobs,
            entry,
            &*self.destination,
            parent,
            &self.progress,
        )
        .await
    }
}
