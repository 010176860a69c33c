//! Schedules the upload of a tree. It goes depth first, and prepares several directories while files are in flight, so
//! that small directories do not leave the slots empty.

use super::directories::Listed;
use super::entry::{Entry, Uploader};
use super::{Context, Directory, name_of};
use crate::client::namespace::{child_path, shown};
use crate::file::progress::Progress;
use crate::tree::transfer::is_unanswered;
use crate::tree::{Copied, Slot, Slots, TreeReport, into_itself, path_of};
use quarry_common::error::{Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::wire::meta::Attr;
use std::collections::{HashSet, VecDeque};
use std::fs::Metadata;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::task::JoinSet;

/// Uploads everything below `top`. Returns the report, and the reason if it stopped early.
pub(super) async fn run(context: Context, top: Directory) -> (TreeReport, Option<Error>) {
    let mut upload = Upload {
        slots: Slots::new(context.transfer.options.jobs),
        context: Arc::new(context),
        report: TreeReport::default(),
        destinations: HashSet::from([top.attr.inode]),
        unlisted: vec![top],
        queued: VecDeque::new(),
        preparing: JoinSet::new(),
        uploading: JoinSet::new(),
        directories: Vec::new(),
    };
    let given_up = upload.work().await;
    let unfinished = upload.finish().await;
    (upload.report, given_up.or(unfinished))
}

/// A directory in the cluster that receives entries.
struct Parent {
    inode: InodeId,
    remote: Vec<u8>,
}

/// A finished step of preparing a directory.
enum Prepared {
    Listed(Box<Directory>, Result<Listed>),
    /// A directory's subdirectories, and for each its counterpart in the cluster and whether that is new.
    Made(
        Arc<Parent>,
        Vec<(PathBuf, Metadata)>,
        Vec<Result<(Attr, bool)>>,
    ),
}

struct Upload {
    context: Arc<Context>,
    report: TreeReport,
    slots: Slots,
    /// The directories that receive the tree. Walking into them through a mount would never end.
    destinations: HashSet<InodeId>,
    /// Directories that exist in the cluster and have not been listed yet. The last one is next.
    unlisted: Vec<Directory>,
    /// Entries other than directories that wait for a slot.
    queued: VecDeque<(Arc<Parent>, PathBuf, Metadata)>,
    preparing: JoinSet<Prepared>,
    /// An entry keeps its slot until its outcome is handled, which may end the transfer.
    uploading: JoinSet<(PathBuf, Result<Copied>, Slot)>,
    /// The directories whose attributes are set last, when nothing changes in them any more.
    directories: Vec<Directory>,
}

impl Upload {
    /// Returns the reason if it stopped early.
    async fn work(&mut self) -> Option<Error> {
        let transfer = self.context.transfer.clone();
        let mut given_up = None;
        loop {
            given_up = given_up.or_else(|| transfer.given_up());
            while given_up.is_none() && (self.begin_entry() || self.begin_directory()) {}
            let joined = tokio::select! {
                biased;
                Some(joined) = self.preparing.join_next() => joined.map(|step| match step {
                    Prepared::Listed(directory, listed) => self.handle_listed(*directory, listed),
                    Prepared::Made(parent, below, made) => self.handle_made(&parent, below, made),
                }),
                Some(joined) = self.uploading.join_next() => joined.map(|(path, outcome, _slot)| {
                    transfer.handle(&mut self.report, path, outcome);
                }),
                else => break,
            };
            if let Err(error) = joined {
                let error = Error::bug("an upload task failed").with_source(error);
                self.fail(PathBuf::new(), error);
            }
        }
        given_up.filter(|_| !self.queued.is_empty() || !self.unlisted.is_empty())
    }

    /// Starts the next entry, and returns whether that was possible.
    fn begin_entry(&mut self) -> bool {
        let next = self.queued.front();
        let Some(slot) = next.and_then(|(_, _, meta)| self.slots.try_take(meta.len())) else {
            return false;
        };
        let Some((parent, path, meta)) = self.queued.pop_front() else {
            return false;
        };
        let context = self.context.clone();
        self.uploading.spawn(Box::pin(async move {
            let name = name_of(&path);
            let entry = Entry {
                remote: child_path(&parent.remote, &name),
                path,
                meta,
                parent: parent.inode,
                name,
            };
            let uploader = Uploader {
                client: &context.client,
                transfer: &context.transfer,
                links: Some(&context.links),
            };
            let stored = uploader.upload(&entry).await;
            let outcome = stored.map(|stored| stored.copied(&entry));
            (entry.path, outcome, slot)
        }));
        true
    }

    /// Starts listing the next directory if more entries are needed, and returns whether it did.
    fn begin_directory(&mut self) -> bool {
        let is_wanted = (self.slots).wants_listing(self.preparing.len(), self.queued.len());
        let Some(mut directory) = self.unlisted.pop_if(|_| is_wanted) else {
            return false;
        };
        let context = self.context.clone();
        self.preparing.spawn(async move {
            let listed = context.enter(&mut directory).await;
            Prepared::Listed(Box::new(directory), listed)
        });
        true
    }

    /// Queues the files of a directory, and starts creating its subdirectories.
    fn handle_listed(&mut self, directory: Directory, listed: Result<Listed>) {
        let listed = match listed {
            Ok(listed) => listed,
            Err(error) => return self.fail(directory.path, error),
        };
        for (path, error) in listed.failed {
            self.fail(path, error);
        }
        let parent = Arc::new(Parent {
            inode: directory.attr.inode,
            remote: directory.remote.clone(),
        });
        // The root of the cluster is shared, and keeps its attributes.
        if parent.inode != InodeId::ROOT {
            self.directories.push(directory);
        }
        let others = listed.others.into_iter();
        let others = others.map(|(path, meta)| (parent.clone(), path, meta));
        self.queued.extend(others);
        let cluster = self.context.client.file().cluster;
        let mut below = Vec::new();
        for (path, meta, origin) in listed.directories {
            let ours = origin.filter(|(of, _)| *of == cluster);
            if ours.is_some_and(|(_, inode)| self.destinations.contains(&inode)) {
                let error = into_itself(shown(&child_path(&parent.remote, &name_of(&path))));
                self.fail(path, error);
            } else {
                below.push((path, meta))
            }
        }
        if !below.is_empty() {
            let context = self.context.clone();
            self.preparing.spawn(async move {
                let made = context.make_directories(parent.inode, &below).await;
                Prepared::Made(parent, below, made)
            });
        }
    }

    fn handle_made(
        &mut self,
        parent: &Parent,
        below: Vec<(PathBuf, Metadata)>,
        made: Vec<Result<(Attr, bool)>>,
    ) {
        for ((path, meta), made) in below.into_iter().zip(made) {
            match made {
                Ok((attr, is_new)) => {
                    self.destinations.insert(attr.inode);
                    self.unlisted.push(Directory {
                        remote: child_path(&parent.remote, &name_of(&path)),
                        path,
                        meta,
                        attr,
                        is_new,
                        change: None,
                    });
                }
                Err(error) => self.fail(path, error),
            }
        }
    }

    fn fail(&mut self, path: PathBuf, error: Error) {
        let transfer = &self.context.transfer;
        transfer.fail(&mut self.report, path, error);
    }

    /// Sets the attributes of directories. Returns the reason if it stopped early.
    async fn finish(&mut self) -> Option<Error> {
        let context = self.context.clone();
        let directories = std::mem::take(&mut self.directories);
        for some in directories.rchunks(LIST_OPS_MAX) {
            // A full cluster still accepts attributes.
            let given_up = context.transfer.given_up();
            if let Some(unanswered) = given_up.filter(|error| is_unanswered(error.code)) {
                return Some(unanswered);
            }
            let finished = context.finish_directories(some).await;
            for (directory, finished) in some.iter().zip(finished) {
                let reported = finished.and_then(|mismatches| {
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
