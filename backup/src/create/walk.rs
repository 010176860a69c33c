//! Walks the snapshot. One task owns the [`Walk`], which tracks open directories and their pending entries, while
//! concurrent jobs read and store the entries. A directory is stored after all its entries, because it refers to them.

use super::jobs::{Found, Jobs, Listed};
use crate::format::contents::Contents;
use crate::format::entry::{Entry, Node};
use crate::repository::failed_task;
use quarry_client::local::Xattrs;
use quarry_common::error::{Error, Result};
use quarry_common::filter::Filter;
use quarry_common::wire::meta::FileKind;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::task::JoinSet;

/// Number of concurrent jobs. Most of them wait for replies.
const JOBS: usize = 48;

/// A directory whose entries are being stored.
struct Folder {
    parent: Option<usize>,
    path: Vec<u8>,
    found: Found,
    /// Whether the previous backup has it at the same path.
    has_same_path: bool,
    xattrs: Xattrs,
    entries: Vec<Entry>,
    /// Entries that are not stored yet.
    pending: usize,
}

/// A unit of work for a directory.
enum Job {
    List(usize),
    Store {
        folder: usize,
        path: Vec<u8>,
        found: Box<Found>,
    },
}

/// The result of a job.
enum Done {
    Listed(usize, Option<Listed>),
    /// An entry, unless it could not be read.
    Stored(usize, Option<Entry>),
    /// A completed directory.
    Closed(Option<usize>, Entry),
}

/// One walk over the directory.
pub struct Walk {
    jobs: Arc<Jobs>,
    filter: Filter,
    /// The length of the top directory's path with its slash, which the filter does not see.
    top_len: usize,
    folders: HashMap<usize, Folder>,
    next: usize,
    /// A stack, so that open directories are finished before more are opened.
    waiting: Vec<Job>,
    running: JoinSet<Result<Done>>,
}

impl Walk {
    /// Prepares a walk that skips what `filter` excludes.
    pub fn new(jobs: Arc<Jobs>, filter: Filter) -> Walk {
        Walk {
            jobs,
            filter,
            top_len: 0,
            folders: HashMap::new(),
            next: 0,
            waiting: Vec::new(),
            running: JoinSet::new(),
        }
    }

    /// Stores the top directory, and returns its entry.
    ///
    /// # Errors
    /// Store and cluster errors.
    pub async fn run(mut self, path: &[u8], found: Found) -> Result<Entry> {
        if self.jobs.is_unchanged(&found) {
            let stored = self.jobs.store(path, found).await?;
            return stored.ok_or_else(|| {
                Error::bug("an unchanged directory is missing from the previous backup")
            });
        }
        let path = path.strip_suffix(b"/").unwrap_or(path);
        self.top_len = path.len() + 1;
        self.open(None, path.to_vec(), found, true);
        loop {
            while self.running.len() < JOBS
                && let Some(job) = self.waiting.pop()
            {
                self.begin(job);
            }
            let Some(done) = self.running.join_next().await else {
                return Err(Error::bug("a walk ended before its directory was stored"));
            };
            match done.map_err(failed_task)?? {
                Done::Listed(folder, Some(listed)) => self.handle_listed(folder, listed),
                Done::Listed(folder, None) => self.handle_unread(folder),
                Done::Stored(folder, entry) => self.handle_entry(folder, entry),
                Done::Closed(Some(parent), entry) => self.handle_entry(parent, Some(entry)),
                Done::Closed(None, entry) => return Ok(entry),
            }
        }
    }

    fn open(&mut self, parent: Option<usize>, path: Vec<u8>, found: Found, has_same_path: bool) {
        let folder = Folder {
            parent,
            path,
            found,
            has_same_path,
            xattrs: Xattrs::new(),
            entries: Vec::new(),
            pending: 0,
        };
        self.folders.insert(self.next, folder);
        self.waiting.push(Job::List(self.next));
        self.next += 1;
    }

    fn begin(&mut self, job: Job) {
        let jobs = self.jobs.clone();
        match job {
            Job::List(number) => {
                let Some(folder) = self.folders.get(&number) else {
                    return;
                };
                let path = folder.path.clone();
                let attr = folder.found.attr.clone();
                let versions = folder.found.versions().filter_map(contents).collect();
                let has_old = folder.found.old.is_some();
                self.running.spawn(async move {
                    let listed = jobs.list(&path, &attr, versions, has_old).await?;
                    Ok(Done::Listed(number, listed))
                });
            }
            Job::Store {
                folder,
                path,
                found,
            } => {
                self.running.spawn(async move {
                    let stored = jobs.store(&path, *found).await?;
                    Ok(Done::Stored(folder, stored))
                });
            }
        }
    }

    /// An unreadable directory keeps its contents from the previous backup, or is stored empty.
    fn handle_unread(&mut self, number: usize) {
        let folder = self.folders.get(&number);
        let old =
            folder.and_then(|folder| Some(folder.found.stand_in(folder.found.versions().next()?)));
        match old {
            None => self.handle_listed(number, Listed::default()),
            Some(old) => {
                let Some(folder) = self.folders.remove(&number) else {
                    return;
                };
                let closed = Done::Closed(folder.parent, old);
                self.running.spawn(async { Ok(closed) });
            }
        }
    }

    fn handle_listed(&mut self, number: usize, listed: Listed) {
        let Some(folder) = self.folders.get_mut(&number) else {
            return;
        };
        folder.xattrs = listed.xattrs;
        folder.entries.reserve(listed.entries.len());
        // The extra count keeps the directory open until all entries are queued.
        folder.pending = 1 + listed.entries.len();
        let above = folder.path.clone();
        let has_same_path = folder.has_same_path;
        // Reversed, so that the stack yields them in order.
        for found in listed.entries.into_iter().rev() {
            let path = [&above[..], b"/", &found.name].concat();
            let is_directory = found.attr.kind == FileKind::Directory;
            if self.filter.excludes(&path[self.top_len..], is_directory) {
                self.handle_entry(number, None);
                continue;
            }
            // At another path, the same rules may select other entries below a directory.
            let has_same_path = has_same_path && found.is_in_place;
            let selects_the_same = has_same_path || self.filter.is_empty();
            if is_directory && !(selects_the_same && self.jobs.is_unchanged(&found)) {
                self.open(Some(number), path, found, has_same_path);
                continue;
            }
            self.waiting.push(Job::Store {
                folder: number,
                path,
                found: Box::new(found),
            });
        }
        self.handle_entry(number, None);
    }

    /// Records a finished entry. The last one closes the directory.
    fn handle_entry(&mut self, number: usize, entry: Option<Entry>) {
        let Some(folder) = self.folders.get_mut(&number) else {
            return;
        };
        folder.entries.extend(entry);
        folder.pending -= 1;
        if folder.pending > 0 {
            return;
        }
        if let Some(folder) = self.folders.remove(&number) {
            let jobs = self.jobs.clone();
            self.running.spawn(async move {
                let closed = jobs
                    .close(folder.found, folder.xattrs, folder.entries)
                    .await?;
                Ok(Done::Closed(folder.parent, closed))
            });
        }
    }
}

/// The contents of a directory in the previous backup.
fn contents(old: &Entry) -> Option<Contents> {
    match &old.node {
        Node::Directory { contents, .. } => Some(contents.clone()),
        _ => None,
    }
}
