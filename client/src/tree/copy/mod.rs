//! Copies files and trees within the cluster. Within a shard a copy shares the chunks of its source, so no data
//! moves.

mod attributes;
mod crossing;
mod directories;
mod making;
mod settings;
mod sharing;
mod steps;

pub use crossing::move_by_copy;

use super::preserve::Change;
use super::transfer::is_unanswered;
use super::{Copied, Transfer, TreeReport, path_of};
use crate::client::Client;
use crate::client::namespace::dir::{Detail, Dir};
use crate::client::namespace::shown;
use crate::file::progress::Progress;
use quarry_common::error::{Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::limits::{LIST_OPS_MAX, UNNAMED_FILES_MAX};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::settings::Purpose;
use quarry_common::wire::meta::{Attr, FileKind};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::task::JoinSet;

/// The number of entries that one job copies together.
const ENTRIES_AT_ONCE: usize = 16;

/// The most concurrent jobs. Each holds unnamed files, of which a session may have only a limited number.
const JOBS_MAX: usize = UNNAMED_FILES_MAX / ENTRIES_AT_ONCE / 2;

/// Which entries a copy within the cluster takes. Set with [`Transfer::with_copy_rules`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyRules {
    /// Leave an existing destination alone unless it is older than its source, as `cp -u` does.
    pub only_newer: bool,
    /// Inside a tree, copy the target of a symbolic link instead of the link, as `cp -L` does.
    pub follow_links: bool,
}

/// The attributes that a copy preserves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// Only the permission bits, reduced by a umask. An existing file keeps its mode, owner, group and ACL.
    Permissions {
        /// The permission bits to clear.
        mask: u16,
    },
    /// The mode, times and extended attributes, and the owner if the caller may set it.
    All,
}

/// Copies the non-directory entry at `from`, whose attributes are `attr`, to `to`. For a regular file, a symbolic link
/// at `to` is followed. If `client` is a snapshot view, the source is read from the snapshot.
///
/// With `keep_names`, a hard link to a file that this transfer has already copied becomes a hard link to that copy.
///
/// # Errors
/// `Exists` if `to` exists and [`TreeOptions::replace`](crate::TreeOptions::replace) is false; `Invalid` if both paths
/// are the same file; cluster errors. Each error names the path that it concerns.
pub async fn copy_file(
    client: &Client,
    from: &[u8],
    attr: Attr,
    to: &[u8],
    keep: Keep,
    keep_names: bool,
    transfer: &Arc<Transfer>,
) -> Result<()> {
    copy_file_boxed(
        client,
        from,
        attr,
        to,
        (keep, Purpose::Copy),
        keep_names,
        transfer,
    )
    .await
}

/// Like [`copy_file`] with [`Keep::All`], for a restore from a snapshot.
pub(crate) async fn restore_file(
    client: &Client,
    from: &[u8],
    attr: Attr,
    to: &[u8],
    purpose: Purpose,
    transfer: &Arc<Transfer>,
) -> Result<()> {
    copy_file_boxed(
        client,
        from,
        attr,
        to,
        (Keep::All, purpose),
        false,
        transfer,
    )
    .await
}

#[inline(never)]
fn copy_file_boxed<'a>(
    client: &'a Client,
    from: &'a [u8],
    attr: Attr,
    to: &'a [u8],
    (keep, purpose): (Keep, Purpose),
    keep_names: bool,
    transfer: &'a Arc<Transfer>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let copied = async {
            let progress = &transfer.progress;
            note_found(progress, &attr);
            progress.walk_done.store(true, Ordering::Relaxed);
            let first = if has_hard_links(&attr) && keep_names {
                transfer.copy_of(client.view(), attr.inode)
            } else {
                None
            };
            let present = client.live();
            let place = match attr.kind {
                FileKind::File => present.resolve_through(to).await?,
                _ => present.resolve_parent(to).await?,
            };
            let entry = Entry {
                from: from.to_vec(),
                to: to.to_vec(),
                attr,
                parent: place.parent.inode,
                name: place.name,
                may_be_there: true,
                target: None,
            };
            let context = Context::new(client, transfer, keep, purpose);
            if !context.admit(&entry).await? {
                return Ok(());
            }
            for (entry, copied) in context.copy_all(vec![(entry, first)]).await {
                let copied = copied.map_err(|error| error.context(shown(from)))?;
                if let Some(copy) = copied
                    && has_hard_links(&entry.attr)
                {
                    transfer.keep_copy(client.view(), entry.attr.inode, copy);
                }
                note_copied(progress, &entry.attr);
            }
            Progress::add(&progress.files, 1);
            Ok(())
        };
        let copied = copied.await;
        transfer.note(&copied);
        copied
    })
}

/// Copies one entry that is not a directory, with all its attributes, to `name` in the directory `parent`.
pub(crate) async fn copy_entry(
    (source, target): (&Client, &Client),
    from: &[u8],
    attr: &Attr,
    to: &[u8],
    parent: InodeId,
    name: &[u8],
    transfer: &Arc<Transfer>,
) -> Result<()> {
    let context = Context {
        client: target.live(),
        ..Context::new(source, transfer, Keep::All, Purpose::Copy)
    };
    let entry = Entry {
        from: from.to_vec(),
        to: to.to_vec(),
        attr: attr.clone(),
        parent,
        name: name.to_vec(),
        may_be_there: true,
        target: None,
    };
    let copied = context.copy_all(vec![(entry, None)]).await;
    copied.into_iter().try_for_each(|(_, one)| one.map(drop))
}

/// Recursively copies the directory at `from`, whose attributes are `attr`, to `to`. Directories are created or merged,
/// files are replaced, and hard links are preserved. If `client` is a snapshot view, the source is read from the
/// snapshot.
///
/// Entries that fail are listed in the report and do not stop the copy. New directories get their shard as any others
/// do. A file that goes to another shard is read and written, and hard links between shards become separate files.
///
/// # Errors
/// Only if the copy cannot start: `to` cannot be created, or is `from` or inside it.
pub async fn copy_tree(
    client: &Client,
    from: &[u8],
    attr: Attr,
    to: &[u8],
    keep: Keep,
    transfer: &Arc<Transfer>,
) -> Result<TreeReport> {
    let context = Context::new(client, transfer, keep, Purpose::Copy);
    copy_directory(context, from, attr, to).await
}

/// Like [`copy_tree`] with [`Keep::All`], but creates each directory in the shard of its source, so that the files in it
/// share their chunks, and gives it the settings that `purpose` calls for.
pub(crate) async fn restore_tree(
    client: &Client,
    from: &[u8],
    attr: Attr,
    to: &[u8],
    purpose: Purpose,
    transfer: &Arc<Transfer>,
) -> Result<TreeReport> {
    let mut context = Context::new(client, transfer, Keep::All, purpose);
    context.keeps_shards = true;
    copy_directory(context, from, attr, to).await
}

#[inline(never)]
fn copy_directory<'a>(
    mut context: Context,
    from: &'a [u8],
    attr: Attr,
    to: &'a [u8],
) -> BoxFuture<'a, Result<TreeReport>> {
    Box::pin(async move {
        let top = context.top(from, &attr, to).await?;
        let transfer = context.transfer.clone();
        let purpose = context.purpose;
        let mut copy = Copy {
            context: Arc::new(context),
            report: TreeReport::default(),
            top: top.copy.inode,
            running: JoinSet::new(),
            listings: Vec::new(),
            entries: Vec::new(),
            copies: HashMap::new(),
            unlisted: 0,
            made: Vec::new(),
        };
        copy.enter(top, &[]);
        let given_up = copy.work().await;
        if copy.context.keep == Keep::All && given_up.is_none() && copy.report.failed.is_empty() {
            let kept = Box::pin(copy.context.keep_settings(from, &copy.made, purpose)).await;
            // A plain copy would lose only a warning.
            if let Err(error) = kept
                && purpose != Purpose::Copy
            {
                copy.fail(from, error);
            }
        }
        let unfinished = copy.finish().await;
        transfer.end(&mut copy.report, path_of(from), given_up.or(unfinished));
        Ok(copy.report)
    })
}

fn note_found(progress: &Progress, attr: &Attr) {
    Progress::add(&progress.files_total, 1);
    if attr.kind == FileKind::File {
        Progress::add(&progress.bytes_total, attr.size);
    }
}

fn note_copied(progress: &Progress, attr: &Attr) {
    if attr.kind == FileKind::File {
        Progress::add(&progress.bytes, attr.size);
    }
}

/// Whether the entry has several names. One is copied, and the others become hard links to the copy.
fn has_hard_links(attr: &Attr) -> bool {
    attr.kind != FileKind::Directory && attr.links > 1
}

/// An entry to copy, other than a directory.
struct Entry {
    from: Vec<u8>,
    to: Vec<u8>,
    attr: Attr,
    parent: InodeId,
    name: Vec<u8>,
    /// Whether the destination may exist, because this copy did not create its directory.
    may_be_there: bool,
    /// The target of a symbolic link, if the listing included it.
    target: Option<Vec<u8>>,
}

/// A destination directory that is ready to be filled.
struct Made {
    from: Vec<u8>,
    to: Vec<u8>,
    /// The attributes of the source.
    attr: Attr,
    /// The attributes of the destination before it was filled.
    copy: Attr,
    is_new: bool,
    /// The metadata that it gets last.
    change: Change,
}

/// A directory whose entries are being read.
struct Listing {
    dir: Dir,
    from: Vec<u8>,
    to: Vec<u8>,
    into: InodeId,
    is_new: bool,
    /// The source directory and its ancestors, if symbolic links are followed.
    ancestors: Vec<InodeId>,
}

/// One page of a directory's entries.
#[derive(Default)]
struct Listed {
    entries: Vec<Entry>,
    /// The subdirectories, whose copies have been created.
    directories: Vec<Made>,
    failed: Vec<(Vec<u8>, Error)>,
    has_more: bool,
}

/// The result of a task.
enum Done {
    Listed(Box<Listing>, Listed),
    /// The processed entries, each with the inode of its copy, or `None` if it became a hard link.
    Copied(Vec<(Entry, Result<Option<InodeId>>)>),
}

/// The copy of a file with hard links.
enum FirstName {
    /// The copy is in progress, and the file's other names wait for it.
    InFlight(Vec<Entry>),
    Copied(InodeId),
}

/// The copy of one tree. Background tasks list directories and copy entries, depth first.
struct Copy {
    context: Arc<Context>,
    report: TreeReport,
    /// The top of the destination. Walking into it would never end, and paths cannot identify it reliably.
    top: InodeId,
    running: JoinSet<Done>,
    listings: Vec<Listing>,
    entries: Vec<Entry>,
    copies: HashMap<InodeId, FirstName>,
    /// The number of directories that are not completely listed.
    unlisted: usize,
    /// The destination directories. Their attributes are set last, after all changes to their entries.
    made: Vec<Made>,
}

impl Copy {
    /// Returns the reason if it stopped early.
    async fn work(&mut self) -> Option<Error> {
        loop {
            let given_up = self.context.transfer.given_up();
            let jobs = self.context.transfer.options.jobs.clamp(1, JOBS_MAX);
            while given_up.is_none() && self.running.len() < jobs && self.begin() {}
            match self.running.join_next().await {
                None => return given_up,
                Some(Ok(done)) => self.handle(done),
                Some(Err(error)) => {
                    let error = Error::bug("a copy task failed").with_source(error);
                    self.fail(&[], error);
                }
            }
        }
    }

    /// Starts one task, and returns false if there is none to start.
    fn begin(&mut self) -> bool {
        let context = self.context.clone();
        let mut some = Vec::new();
        while some.len() < ENTRIES_AT_ONCE
            && let Some(entry) = self.entries.pop()
        {
            let mut first = None;
            if has_hard_links(&entry.attr) {
                match self.copies.get_mut(&entry.attr.inode) {
                    Some(FirstName::InFlight(waiting)) => {
                        waiting.push(entry);
                        continue;
                    }
                    Some(FirstName::Copied(copy)) => first = Some(*copy),
                    None => {
                        let view = context.source.view();
                        first = context.transfer.copy_of(view, entry.attr.inode);
                        let known = match first {
                            Some(copy) => FirstName::Copied(copy),
                            None => FirstName::InFlight(Vec::new()),
                        };
                        self.copies.insert(entry.attr.inode, known);
                    }
                }
            }
            some.push((entry, first));
        }
        if !some.is_empty() {
            self.running
                .spawn(async move { Done::Copied(context.copy_all(some).await) });
            return true;
        }
        let Some(mut listing) = self.listings.pop() else {
            return false;
        };
        let top = self.top;
        self.running.spawn(async move {
            let listed = context.list(&mut listing, top).await;
            Done::Listed(Box::new(listing), listed)
        });
        true
    }

    fn handle(&mut self, done: Done) {
        match done {
            Done::Listed(listing, listed) => self.handle_listed(*listing, listed),
            Done::Copied(all) => all
                .into_iter()
                .for_each(|(entry, outcome)| self.handle_copied(&entry, outcome)),
        }
    }

    fn handle_listed(&mut self, listing: Listing, listed: Listed) {
        let progress = self.context.transfer.progress.clone();
        for (path, error) in listed.failed {
            self.fail(&path, error);
        }
        for entry in &listed.entries {
            note_found(&progress, &entry.attr);
        }
        self.entries.extend(listed.entries.into_iter().rev());
        let ancestors = listing.ancestors.clone();
        if listed.has_more {
            self.listings.push(listing)
        } else {
            self.unlisted -= 1
        }
        for made in listed.directories.into_iter().rev() {
            self.enter(made, &ancestors);
        }
        let is_all = self.unlisted == 0;
        progress.walk_done.store(is_all, Ordering::Relaxed);
    }

    fn handle_copied(&mut self, entry: &Entry, outcome: Result<Option<InodeId>>) {
        let mut copied = match entry.attr.kind {
            FileKind::Symlink => Copied::Link,
            _ => Copied::File(entry.attr.size),
        };
        if has_hard_links(&entry.attr) {
            match &outcome {
                Ok(Some(copy)) => {
                    let view = self.context.source.view();
                    let transfer = &self.context.transfer;
                    transfer.keep_copy(view, entry.attr.inode, *copy);
                    let known = FirstName::Copied(*copy);
                    let waiting = self.copies.insert(entry.attr.inode, known);
                    self.requeue(waiting);
                }
                Ok(None) => copied = Copied::Link,
                // The next waiting name is copied instead.
                Err(_) => {
                    let waiting = self.copies.remove(&entry.attr.inode);
                    self.requeue(waiting);
                }
            }
        }
        let transfer = &self.context.transfer;
        if outcome.is_ok() {
            note_copied(&transfer.progress, &entry.attr);
        }
        let outcome = outcome.map(|_| copied);
        transfer.handle(&mut self.report, path_of(&entry.from).into(), outcome);
    }

    fn requeue(&mut self, waiting: Option<FirstName>) {
        if let Some(FirstName::InFlight(waiting)) = waiting {
            self.entries.extend(waiting);
        }
    }

    fn fail(&mut self, from: &[u8], error: Error) {
        let transfer = &self.context.transfer;
        transfer.fail(&mut self.report, path_of(from).into(), error);
    }

    fn enter(&mut self, made: Made, above: &[InodeId]) {
        let ancestors = if self.context.transfer.copy_rules.follow_links {
            [above, &[made.attr.inode]].concat()
        } else {
            Vec::new()
        };
        self.unlisted += 1;
        self.listings.push(Listing {
            dir: Dir::with_detail(
                self.context.source.clone(),
                made.attr.inode,
                Detail::Targets,
            ),
            from: made.from.clone(),
            to: made.to.clone(),
            into: made.copy.inode,
            ancestors,
            is_new: made.is_new,
        });
        self.made.push(made);
    }

    /// Sets the directories' attributes, last because filling them changes their times. Returns the reason if it
    /// stopped early.
    async fn finish(&mut self) -> Option<Error> {
        let transfer = self.context.transfer.clone();
        let made = std::mem::take(&mut self.made);
        for some in made.rchunks(LIST_OPS_MAX) {
            let given_up = transfer.given_up();
            if let Some(unanswered) = given_up.filter(|error| is_unanswered(error.code)) {
                return Some(unanswered);
            }
            let kept = self.context.keep_all(some).await;
            for (made, kept) in some.iter().zip(kept) {
                match kept {
                    Ok(()) => {
                        self.report.directories += 1;
                        Progress::add(&transfer.progress.directories, 1);
                    }
                    Err(error) => self.fail(&made.from, error.context(shown(&made.to))),
                }
            }
        }
        None
    }
}

struct Context {
    client: Client,
    /// Reads the source: the live tree or a snapshot.
    source: Client,
    transfer: Arc<Transfer>,
    keep: Keep,
    purpose: Purpose,
    /// Whether each new directory goes to the shard of its source.
    keeps_shards: bool,
}

impl Context {
    fn new(source: &Client, transfer: &Arc<Transfer>, keep: Keep, purpose: Purpose) -> Context {
        Context {
            client: source.live(),
            source: source.clone(),
            transfer: transfer.clone(),
            keep,
            purpose,
            keeps_shards: false,
        }
    }
}
