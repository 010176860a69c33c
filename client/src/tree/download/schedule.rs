//! Schedules the download of a tree. It goes depth first, and lists several directories while files are in flight. It
//! lists only as far ahead as the slots need, because the extents in a listing expire.

use super::entry::Entry;
use super::{Context, Directory};
use crate::client::namespace::child_path;
use crate::client::namespace::dir::{Content, Detail, Dir};
use crate::file::progress::Progress;
use crate::tree::local::{self, Names, local_name};
use crate::tree::transfer::is_unanswered;
use crate::tree::{Copied, Slot, Slots, TreeReport, into_itself, path_of};
use quarry_common::error::{Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind, View};
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::task::JoinSet;

/// Downloads everything below `top`, whose local directory exists. Returns the report, and the reason if something was
/// left out.
///
/// # Errors
/// `Invalid` if the local directory is `top` itself, by way of a mount.
pub(super) async fn run(context: Context, top: Directory) -> Result<(TreeReport, Option<Error>)> {
    let mut download = Download {
        slots: Slots::new(context.transfer.options.jobs),
        context: Arc::new(context),
        report: TreeReport::default(),
        destinations: HashSet::new(),
        counted: HashSet::new(),
        unlisted: Vec::new(),
        queued: VecDeque::new(),
        listing: JoinSet::new(),
        downloading: JoinSet::new(),
        directories: Vec::new(),
    };
    download.enter(top)?;
    let given_up = download.work().await;
    let unfinished = download.finish().await;
    Ok((download.report, given_up.or(unfinished)))
}

/// A directory whose entries are being downloaded.
struct Parent {
    directory: Arc<Directory>,
    names: Arc<Names>,
}

/// A directory with entries that have not been listed yet.
struct Listing {
    parent: Arc<Parent>,
    entries: Dir,
}

/// A listed entry.
struct Found {
    parent: Arc<Parent>,
    name: Vec<u8>,
    attr: Result<Attr>,
    content: Option<Content>,
}

impl Listing {
    async fn next_page(&mut self, context: &Context) -> Result<Vec<Found>> {
        let mut page = Vec::new();
        for (entry, content) in self.entries.next_page().await? {
            let attr = match entry.attr {
                Some(attr) => Ok(attr),
                None => match context.client.stat_inode(entry.inode).await {
                    // Every further entry would wait for its own timeout.
                    Err(error) if is_unanswered(error.code) => return Err(error),
                    found => found,
                },
            };
            page.push(Found {
                parent: self.parent.clone(),
                name: entry.name,
                attr,
                content,
            });
        }
        Ok(page)
    }
}

struct Download {
    context: Arc<Context>,
    report: TreeReport,
    slots: Slots,
    /// The destination directories that lie on a mount of the source's cluster. Walking into them would never end.
    destinations: HashSet<InodeId>,
    /// The files with several names whose length is part of the progress total.
    counted: HashSet<InodeId>,
    /// The last one is next.
    unlisted: Vec<Listing>,
    /// Entries that wait for a slot.
    queued: VecDeque<Found>,
    listing: JoinSet<(Listing, Result<Vec<Found>>)>,
    /// An entry keeps its slot until its outcome is handled, which may end the transfer.
    downloading: JoinSet<(Vec<u8>, Result<Copied>, Slot)>,
    /// The destination directories. Their modes and times are set last, when nothing changes in them any more.
    directories: Vec<Arc<Directory>>,
}

impl Download {
    /// Returns the reason if it stopped early.
    async fn work(&mut self) -> Option<Error> {
        let transfer = self.context.transfer.clone();
        let mut given_up = None;
        loop {
            loop {
                // Creating a directory can fail too, and find the disk full.
                given_up = given_up.or_else(|| transfer.given_up());
                if given_up.is_some() || !(self.begin_entry() || self.begin_listing()) {
                    break;
                }
            }
            let is_all_begun = self.queued.is_empty() && self.unlisted.is_empty();
            if is_all_begun && self.listing.is_empty() {
                transfer.progress.walk_done.store(true, Ordering::Relaxed);
            }
            let joined = tokio::select! {
                biased;
                Some(joined) = self.listing.join_next() => {
                    joined.map(|(listing, page)| self.handle_page(listing, page))
                }
                Some(joined) = self.downloading.join_next() => joined.map(|(remote, outcome, _slot)| {
                    transfer.handle(&mut self.report, path_of(&remote).into(), outcome);
                }),
                else => return given_up.filter(|_| !is_all_begun),
            };
            if let Err(error) = joined {
                let error = Error::bug("a download task failed").with_source(error);
                self.fail(&[], error);
            }
        }
    }

    /// Requests the next page if more entries are needed, and returns whether it did.
    fn begin_listing(&mut self) -> bool {
        let is_wanted = (self.slots).wants_listing(self.listing.len(), self.queued.len());
        let Some(mut listing) = self.unlisted.pop_if(|_| is_wanted) else {
            return false;
        };
        let context = self.context.clone();
        self.listing.spawn(async move {
            let page = listing.next_page(&context).await;
            (listing, page)
        });
        true
    }

    fn handle_page(&mut self, listing: Listing, page: Result<Vec<Found>>) {
        match page {
            Ok(page) => {
                self.queued.extend(page);
                if listing.entries.has_more() {
                    self.unlisted.push(listing);
                }
            }
            Err(error) => self.fail(&listing.parent.directory.remote, error),
        }
    }

    /// Starts the next entry, and returns whether that was possible.
    fn begin_entry(&mut self) -> bool {
        let len = |found: &Found| match &found.attr {
            Ok(attr) if attr.kind == FileKind::File => attr.size,
            _ => 0,
        };
        let next = self.queued.front();
        let Some(slot) = next.and_then(|found| self.slots.try_take(len(found))) else {
            return false;
        };
        let Some(found) = self.queued.pop_front() else {
            return false;
        };
        let remote = child_path(&found.parent.directory.remote, &found.name);
        if let Err(error) = self.begin(remote.clone(), found, slot) {
            self.fail(&remote, error);
        }
        true
    }

    /// Creates a directory, or starts the download of anything else.
    fn begin(&mut self, remote: Vec<u8>, found: Found, slot: Slot) -> Result<()> {
        let Parent { directory, names } = &*found.parent;
        let name = local_name(&found.name)?;
        let local = directory.local.join(name);
        let attr = found.attr?;
        if attr.kind == FileKind::Directory {
            if self.destinations.contains(&attr.inode) {
                return Err(into_itself(local.display()));
            }
            names.claim(name, true)?;
            let is_new = names.existing(name)?.is_none();
            local::make_directory(&local)?;
            return self.enter(Directory {
                remote,
                attr,
                local,
                is_new,
            });
        }
        let progress = &self.context.transfer.progress;
        Progress::add(&progress.files_total, 1);
        names.claim(name, false)?;
        let is_first_name = attr.links <= 1 || self.counted.insert(attr.inode);
        if attr.kind == FileKind::File && is_first_name {
            Progress::add(&progress.bytes_total, attr.size);
        }
        let entry = Entry {
            remote,
            parent: Some(directory.attr.inode),
            attr,
            local,
            names: Some(names.clone()),
            content: found.content,
            is_in_new_directory: directory.is_new,
        };
        let context = self.context.clone();
        self.downloading.spawn(Box::pin(async move {
            let outcome = context.downloader().download(&entry).await;
            (entry.remote, outcome, slot)
        }));
        Ok(())
    }

    /// Prepares an existing local directory to be filled.
    fn enter(&mut self, directory: Directory) -> Result<()> {
        let Context {
            client, transfer, ..
        } = &*self.context;
        let inode = directory.attr.inode;
        let local = &directory.local;
        if client.view() == View::Live {
            self.destinations.extend(client.local_inode(local));
        }
        if self.destinations.contains(&inode) {
            return Err(into_itself(local.display()));
        }
        if !directory.is_new {
            let saved = self
                .context
                .downloader()
                .saved_without_xattrs(&directory.attr);
            local::restrict(local, &saved)?;
        }
        // If the directory belongs to another user, its entries report the lack of permission.
        let _ = local::reopen(local);
        transfer.copied(path_of(&directory.remote), local);
        let names = transfer.names_in(local);
        let directory = Arc::new(directory);
        self.directories.push(directory.clone());
        let parent = Arc::new(Parent {
            directory,
            names: names?,
        });
        let entries = Dir::with_detail(client.clone(), inode, Detail::Extents);
        self.unlisted.push(Listing { parent, entries });
        Ok(())
    }

    fn fail(&mut self, remote: &[u8], error: Error) {
        let transfer = &self.context.transfer;
        transfer.fail(&mut self.report, path_of(remote).into(), error);
    }

    /// Sets the metadata of directories. Returns the reason if something was left out.
    async fn finish(&mut self) -> Option<Error> {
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
