//! Walks both trees and runs the jobs of a sync concurrently.
//!
//! The first pass copies. If it has listed every directory and has seen something to delete, a second pass lists both
//! trees again and deletes, so a deletion rests on two complete listings and no list of them is kept. A directory stays
//! in memory only until its last job is done.

use super::jobs::{Job, Jobs, Outcome};
use super::links::Links;
use super::pairs::{Entries, Pair};
use super::plan::{Plan, folded};
use super::side::{Node, Place, Side};
use super::{SyncAction, SyncChange, SyncReport, overlap, top};
use crate::client::namespace::shown;
use crate::client::namespace::walk::{Step, Walk};
use crate::context::attr_of;
use crate::tree::{Copied, Slot, Slots, TreeReport, local_error};
use quarry_common::error::{Code, Error, Result};
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::wire::meta::{FileKind, Op, OpReply};
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The id of the directory that contains the top. It has no [`Directory`].
const ABOVE_TOP: u64 = 0;

/// How long a name may still seem to exist after its other spelling was deleted. The kernel caches each spelling on a
/// FUSE file system separately, by default for one second.
const DENTRY_TIMEOUT: Duration = Duration::from_secs(3);

/// Syncs the tree at `top`.
pub async fn run(
    jobs: Jobs,
    top: Pair,
    changed: &mut (dyn FnMut(SyncChange<'_>) + Send),
) -> SyncReport {
    let mut schedule = Schedule {
        slots: Slots::new(jobs.transfer.options.jobs),
        jobs: Arc::new(jobs),
        changed,
        report: SyncReport::default(),
        is_deleting: false,
        has_deletions: false,
        is_cut_short: false,
        has_unlisted: false,
        not_copied: HashSet::new(),
        postponed: BTreeMap::new(),
        deletions_started: 0,
        directories: HashMap::new(),
        last_id: ABOVE_TOP,
        top: top.clone(),
        links: Links::default(),
        ready: VecDeque::new(),
        running: JoinSet::new(),
    };
    if top.path.is_empty()
        || !schedule
            .jobs
            .trees
            .is_excluded(&top.path, top.source.as_ref())
    {
        schedule.pass(top).await;
    }
    if schedule.has_deletions {
        schedule.delete().await;
    }
    for pair in std::mem::take(&mut schedule.postponed).into_values().rev() {
        schedule
            .submit(ABOVE_TOP, pair, Job::FinishDirectory { is_stale: true })
            .await;
    }
    schedule.settle(0).await;
    schedule.report.warnings = schedule.jobs.transfer.warnings();
    schedule.report
}

/// A directory that is being walked or has unfinished jobs.
struct Directory {
    pair: Pair,
    parent: u64,
    /// The number of the directory's unfinished jobs and subdirectories, plus one while it is being walked.
    pending: usize,
    /// Whether it has been prepared for changes.
    is_open: bool,
    /// Whether it has an entry that is excluded or could not be deleted.
    keeps_entries: bool,
    /// The names that may collide in the target, by their folded form, each with whether the source has it.
    similar: HashMap<String, Vec<(Vec<u8>, bool)>>,
}

/// A job that has run.
struct Done {
    directory: u64,
    pair: Pair,
    is_update: bool,
    outcome: Result<Outcome>,
    /// Held until the outcome is handled, so that no job starts after the transfer should have been given up.
    _slot: Slot,
}

struct Schedule<'a> {
    jobs: Arc<Jobs>,
    changed: &'a mut (dyn FnMut(SyncChange<'_>) + Send),
    report: SyncReport,
    /// Whether this is the second pass.
    is_deleting: bool,
    has_deletions: bool,
    /// Whether the pass has left out work.
    is_cut_short: bool,
    /// Whether a directory could not be listed.
    has_unlisted: bool,
    /// The paths that the first pass reported as failed or skipped. The second pass does not try them again.
    not_copied: HashSet<Vec<u8>>,
    /// Directories that get their metadata after the deletions, whose entries it might expose.
    postponed: BTreeMap<Vec<u8>, Pair>,
    deletions_started: u64,
    directories: HashMap<u64, Directory>,
    last_id: u64,
    top: Pair,
    links: Links,
    ready: VecDeque<(u64, Pair, Job)>,
    slots: Slots,
    running: JoinSet<Done>,
}

impl Schedule<'_> {
    async fn pass(&mut self, top: Pair) {
        let transfer = self.jobs.transfer.clone();
        let mut walk = Walk::new(Entries::new(ABOVE_TOP, vec![top]));
        while let Some(step) = walk.next().await {
            match step {
                Step::Leave(entries, _) => self.release(entries.id),
                Step::Entry(_) if self.is_cut_short || transfer.given_up().is_some() => {
                    self.is_cut_short = true
                }
                Step::Entry((directory, pair)) => {
                    let label = pair.label().clone();
                    let path = pair.path.clone();
                    match Box::pin(self.visit(directory, pair)).await {
                        Ok(Some(entries)) => walk.enter(entries),
                        Ok(None) => {}
                        Err(error) => {
                            self.note_not_copied(&path);
                            self.fail(directory, &label, error);
                        }
                    }
                }
            }
        }
        transfer.progress().walk_done.store(true, Ordering::Relaxed);
        self.settle(0).await;
        if let Some(error) = transfer.given_up().filter(|_| self.is_cut_short) {
            self.fail(ABOVE_TOP, &self.top.label().clone(), error);
        }
    }

    async fn delete(&mut self) {
        self.report.deletions_withheld = true;
        if self.has_unlisted || self.is_cut_short || self.jobs.transfer.given_up().is_some() {
            return;
        }
        let id = |pair: &Pair| pair.source.as_ref().map(Node::id);
        let error = match Box::pin(top::resolve(&self.jobs.trees)).await {
            Ok(top) if id(&top) == id(&self.top) => {
                self.is_deleting = true;
                self.pass(top).await;
                self.report.deletions_withheld = self.is_cut_short;
                return;
            }
            Ok(_) => Error::new(Code::Busy, "was replaced or unmounted during the sync"),
            Err(error) => error,
        };
        self.fail(ABOVE_TOP, &self.top.label().clone(), error);
    }

    /// Starts the work on one entry. Returns the entries of a directory to descend into.
    async fn visit(&mut self, directory: u64, pair: Pair) -> Result<Option<Entries>> {
        let options = &self.jobs.options;
        let (delete, dry_run) = (options.delete, options.dry_run);
        if pair.source.is_some() && self.not_copied.contains(&pair.path) {
            return Ok(None);
        }
        if pair.is_protected {
            let text = format!(
                "cannot replace {}, which is excluded",
                shown(&pair.place.path)
            );
            return Err(Error::new(Code::Exists, text));
        }
        if pair.source.is_none() {
            self.has_deletions |= delete;
            if !self.is_deleting {
                return Ok(None);
            }
            self.open(directory).await;
            if pair.target_is_directory() {
                return self.enter(directory, pair).await.map(Some);
            }
            if self.admit_deletion() {
                self.submit(directory, pair, Job::Delete).await;
            }
            return Ok(None);
        }
        if pair.source_is_directory() && pair.target_is_directory() {
            if pair.is_new {
                self.record(&pair, SyncAction::Create, 0);
            }
            return self.enter(directory, pair).await.map(Some);
        }
        if self.is_deleting {
            // Only the entries that waited for a deletion are left to copy.
            if pair.target.is_some() || dry_run {
                return Ok(None);
            }
            self.settle(0).await;
            if self.report.deletions_over_limit > 0
                && self.jobs.trees.target.stat(&pair.place).await.is_ok()
            {
                let text = format!(
                    "cannot replace {}: the limit of --max-delete is reached",
                    shown(&pair.place.path)
                );
                return Err(Error::new(Code::Exists, text));
            }
        }
        match &pair.target {
            Some(target) if target.is_directory() && delete => {
                self.has_deletions = true;
                if !dry_run {
                    return Ok(None);
                }
            }
            Some(target) if target.is_directory() => self.jobs.require_empty(target).await?,
            None if !self.is_name_free(directory, &pair).await? => return Ok(None),
            _ => {}
        }
        if pair.source_is_directory() {
            let pair = self.make_directory(directory, pair).await?;
            return self.enter(directory, pair).await.map(Some);
        }
        let job = self.links.job(directory, &pair, self.jobs.rules);
        if let Some(Job::Update(Plan::Keep)) = job
            && !Box::pin(self.jobs.target_has_losses()).await
        {
            self.links.finish(&pair, Some(false));
            self.report.unchanged += 1;
            return Ok(None);
        }
        self.open(directory).await;
        match job {
            Some(job) => self.submit(directory, pair, job).await,
            None => self.hold(directory),
        }
        Ok(None)
    }

    /// Counts a deletion, and returns whether it is within the limit. A directory is counted after its entries, so it
    /// is never admitted if one of them was refused.
    fn admit_deletion(&mut self) -> bool {
        let limit = self.jobs.options.max_delete;
        let is_admitted = limit.is_none_or(|limit| self.deletions_started < limit);
        if is_admitted {
            self.deletions_started += 1
        } else {
            self.report.deletions_over_limit += 1
        }
        is_admitted
    }

    fn note_not_copied(&mut self, path: &[u8]) {
        if self.jobs.options.delete && !self.is_deleting {
            self.not_copied.insert(path.to_vec());
        }
    }

    /// Checks that a name that the local target did not list is not another spelling of one of its entries. Returns
    /// false if that entry will be deleted first.
    async fn is_name_free(&mut self, directory: u64, pair: &Pair) -> Result<bool> {
        let Some(parent) = self
            .directories
            .get(&directory)
            .filter(|_| self.jobs.trees.target.is_local())
        else {
            return Ok(true);
        };
        let similar = parent
            .similar
            .get(&folded(&pair.place.name))
            .into_iter()
            .flatten();
        let others: Vec<_> = similar
            .filter(|(name, _)| *name != pair.place.name)
            .cloned()
            .collect();
        if parent.pair.target.is_none() {
            return Ok(true);
        }
        if !others.is_empty() {
            self.settle(0).await;
        }
        let is_extra = others.iter().any(|(_, in_source)| !in_source);
        let exists = || pair.place.local().symlink_metadata().is_ok();
        let deadline = Instant::now() + DENTRY_TIMEOUT;
        while is_extra && self.is_deleting && exists() && Instant::now() < deadline {
            tokio::time::sleep(DENTRY_TIMEOUT / 30).await;
        }
        if !exists() {
            return Ok(true);
        }
        if is_extra && self.jobs.options.delete && !self.is_deleting {
            self.has_deletions = true;
            return Ok(self.jobs.options.dry_run);
        }
        let other = others.first().map_or("another entry".into(), |(name, _)| {
            format!("'{}'", shown(name))
        });
        let text = format!(
            "{}: the file system does not distinguish this name from {other}: {}",
            shown(&pair.place.path),
            if is_extra {
                "remove that entry or use --delete"
            } else {
                "rename or exclude one of them"
            }
        );
        Err(Error::new(Code::Exists, text))
    }

    async fn make_directory(&mut self, parent: u64, mut pair: Pair) -> Result<Pair> {
        self.open(parent).await;
        let replaced = pair.target.take();
        if !self.jobs.options.dry_run {
            let side = &self.jobs.trees.target;
            if let Some(replaced) = &replaced {
                side.remove(replaced).await?;
            }
            let mode = self.jobs.directory_mode(&pair);
            pair.target = Some(side.make_directory(&pair.place, mode).await?);
            pair.is_new = true;
        }
        let action = replaced.map_or(SyncAction::Create, |_| SyncAction::Replace);
        self.record(&pair, action, 0);
        Ok(pair)
    }

    /// Lists a pair of directories, and prepares the target for its entries.
    async fn enter(&mut self, parent: u64, pair: Pair) -> Result<Entries> {
        if parent == ABOVE_TOP {
            self.top.target = pair.target.clone();
        }
        let checked = self.refuse_mounted_overlap(parent, &pair).await;
        let checked = match checked {
            Ok(()) if pair.is_new || !self.is_deleting => Box::pin(self.jobs.restrict(&pair)).await,
            checked => checked.map(|()| false),
        };
        self.has_unlisted |= checked.is_err();
        let is_open = checked?;
        self.last_id += 1;
        let id = self.last_id;
        let directory = Directory {
            pair: pair.clone(),
            parent,
            pending: 1,
            is_open,
            keeps_entries: false,
            similar: HashMap::new(),
        };
        self.directories.insert(id, directory);
        self.hold(parent);
        if pair
            .target
            .as_ref()
            .is_some_and(|target| target.attr.mode & 0o500 != 0o500)
        {
            self.open(id).await;
        }
        let listed = match self.jobs.trees.list(&pair).await {
            Ok(listed) => listed,
            Err(error) => {
                // Directories come and go in a tree that is in use. That casts no doubt on the other listings.
                if !matches!(error.code, Code::NotFound | Code::Stale) {
                    self.has_unlisted = true;
                    self.is_cut_short |= self.is_deleting && pair.source.is_some();
                }
                self.fail(id, pair.label(), error);
                return Ok(Entries::new(id, Vec::new()));
            }
        };
        if listed.has_temporary && !self.jobs.options.dry_run {
            self.open(id).await;
            if let Err(error) = self.jobs.tidy(&pair, &listed.pairs) {
                let error = local_error(pair.place.local(), "remove temporary files", error);
                self.fail(id, &pair.place, error);
            }
        }
        let mut pairs = listed.pairs;
        let is_local = self.jobs.trees.target.is_local();
        if let Some(directory) = self.directories.get_mut(&id) {
            directory.keeps_entries |= listed.has_excluded;
            if is_local && pairs.iter().any(|pair| pair.target.is_none()) {
                directory.similar = similar_names(&pairs);
            }
        }
        if self.is_deleting {
            pairs = deletions_first(pairs)
        } else {
            self.make_directories(id, &mut pairs).await
        }
        Ok(Entries::new(id, pairs))
    }

    /// A mount below the local top may lead into the other tree.
    async fn refuse_mounted_overlap(&mut self, parent: u64, pair: &Pair) -> Result<()> {
        let Some(parent) = self
            .directories
            .get(&parent)
            .map(|directory| &directory.pair)
        else {
            return Ok(());
        };
        let crosses = |below: &Option<Node>, above: &Option<Node>| {
            let both = below.as_ref().zip(above.as_ref());
            both.is_some_and(|(below, above)| below.file_system != above.file_system)
        };
        let (source, target) = if crosses(&pair.source, &parent.source) {
            (&pair.source, &self.top.target)
        } else if crosses(&pair.target, &parent.target) {
            (&self.top.source, &pair.target)
        } else {
            return Ok(());
        };
        match (source, target) {
            (Some(source), Some(target)) => overlap::refuse(&self.jobs.trees, source, target).await,
            _ => Ok(()),
        }
    }

    /// Creates the missing subdirectories in the cluster in batches. If a batch fails, the walk creates them one by one
    /// and reports each error.
    async fn make_directories(&mut self, parent: u64, pairs: &mut [Pair]) {
        let jobs = self.jobs.clone();
        let (Side::Cluster(client), false) = (&jobs.trees.target, jobs.options.dry_run) else {
            return;
        };
        let is_missing = |pair: &&mut Pair| pair.source_is_directory() && pair.target.is_none();
        let mut missing: Vec<&mut Pair> = pairs.iter_mut().filter(is_missing).collect();
        for batch in missing.chunks_mut(LIST_OPS_MAX) {
            self.open(parent).await;
            let mut ops = Vec::with_capacity(batch.len());
            for pair in batch.iter() {
                let mode = jobs.directory_mode(pair);
                let parent = pair.place.parent;
                let name = pair.place.name.clone();
                ops.push(Op::Mkdir {
                    parent,
                    name,
                    mode: mode.into(),
                });
            }
            let expectations = Vec::new();
            let Ok(OpReply::List(replies)) = client.mutate(Op::List { expectations, ops }).await
            else {
                return;
            };
            for (pair, reply) in batch.iter_mut().zip(replies) {
                pair.target = attr_of(reply)
                    .ok()
                    .map(|attr| Node::in_cluster(pair.place.clone(), attr));
                pair.is_new = pair.target.is_some();
            }
        }
    }

    /// Prepares a directory of the target for changes, by giving its owner full access until it is finished.
    async fn open(&mut self, id: u64) {
        let Some(directory) = self
            .directories
            .get_mut(&id)
            .filter(|directory| !directory.is_open)
        else {
            return;
        };
        let Some(target) = directory
            .pair
            .target
            .as_ref()
            .filter(|_| !self.jobs.options.dry_run)
        else {
            return;
        };
        directory.is_open = true;
        if target.attr.mode & 0o700 != 0o700 {
            // If the directory stays read-only, the change itself reports that.
            let _ = self
                .jobs
                .trees
                .target
                .set_mode(target, target.attr.mode | 0o700)
                .await;
        }
    }

    fn hold(&mut self, id: u64) {
        if let Some(directory) = self.directories.get_mut(&id) {
            directory.pending += 1;
        }
    }

    /// Ends one pending item of a directory. After the last one, the directory itself is finished or deleted.
    fn release(&mut self, id: u64) {
        let Some(directory) = self.directories.get_mut(&id) else {
            return;
        };
        directory.pending -= 1;
        if directory.pending > 0 {
            return;
        }
        let Some(Directory {
            pair,
            parent,
            is_open,
            keeps_entries,
            ..
        }) = self.directories.remove(&id)
        else {
            return;
        };
        if pair.source.is_none() && !keeps_entries && !self.is_cut_short && self.admit_deletion() {
            return self.ready.push_back((parent, pair, Job::Delete));
        }
        if let Some(parent) = self.directories.get_mut(&parent) {
            parent.keeps_entries |= keeps_entries;
        }
        if self.has_deletions && !self.is_deleting && !self.jobs.options.dry_run && pair.may_widen()
        {
            self.postponed.insert(pair.path.clone(), pair);
            return self.release(parent);
        }
        let is_due = pair.target.is_some() && !self.postponed.contains_key(&pair.path);
        if is_due && (is_open || pair.is_new || !self.is_deleting) {
            self.ready
                .push_back((parent, pair, Job::FinishDirectory { is_stale: is_open }))
        } else {
            self.release(parent)
        }
    }

    /// Queues a job, and waits until there is capacity for another one.
    async fn submit(&mut self, directory: u64, pair: Pair, job: Job) {
        self.hold(directory);
        self.ready.push_back((directory, pair, job));
        self.settle(self.slots.count()).await;
    }

    /// Runs jobs until at most `limit` are unfinished.
    async fn settle(&mut self, limit: usize) {
        loop {
            while let Some((_, next, _)) = self.ready.front()
                && let Some(slot) = self.slots.try_take(next.data_len())
                && let Some((directory, pair, job)) = self.ready.pop_front()
            {
                // A full target still takes the final modes of its directories.
                let finishes = matches!(job, Job::FinishDirectory { .. });
                if let Some(reason) = self.jobs.transfer.given_up()
                    && !(finishes && matches!(reason.code, Code::ClusterFull | Code::Io))
                    && !(finishes && reason.code.is_quota())
                {
                    self.abandon(directory, &pair);
                    continue;
                }
                let jobs = self.jobs.clone();
                self.running.spawn(async move {
                    let is_update = matches!(job, Job::Update(_));
                    let outcome = Box::pin(jobs.run(job, &pair)).await;
                    Done {
                        directory,
                        pair,
                        is_update,
                        outcome,
                        _slot: slot,
                    }
                });
            }
            let done = if self.running.len() + self.ready.len() > limit {
                self.running.join_next().await
            } else {
                self.running.try_join_next()
            };
            match done {
                Some(Ok(done)) => self.handle(done),
                Some(Err(error)) => {
                    self.is_cut_short = true;
                    let error = Error::bug("a sync task failed").with_source(error);
                    self.fail(ABOVE_TOP, &self.top.label().clone(), error);
                }
                None => return,
            }
        }
    }

    /// Drops a job that will not run, along with the hard links that wait for it.
    fn abandon(&mut self, directory: u64, pair: &Pair) {
        self.is_cut_short = true;
        for (waiting, _) in self.links.finish(pair, None) {
            self.release(waiting);
        }
        self.release(directory);
    }

    fn handle(
        &mut self,
        Done {
            directory,
            pair,
            is_update,
            outcome,
            ..
        }: Done,
    ) {
        if is_update {
            let was_copied = match &outcome {
                Ok(Outcome::Changed(action, _)) => Some(*action != SyncAction::Attributes),
                Ok(Outcome::Unchanged) => Some(false),
                Ok(Outcome::Skipped(_)) | Err(_) => None,
            };
            for (directory, pair) in self.links.finish(&pair, was_copied) {
                if let Some(job) = self.links.job(directory, &pair, self.jobs.rules) {
                    self.ready.push_back((directory, pair, job));
                }
            }
        }
        if matches!(outcome, Ok(Outcome::Skipped(_)) | Err(_)) && !pair.source_is_directory() {
            self.note_not_copied(&pair.path);
        }
        match outcome {
            Ok(Outcome::Unchanged) if pair.target_is_directory() => {}
            Ok(Outcome::Unchanged) => self.report.unchanged += 1,
            Ok(Outcome::Changed(action, bytes)) => self.record(&pair, action, bytes),
            Ok(Outcome::Skipped(why)) => {
                self.report.skipped += 1;
                self.report_outcome(pair.label(), Ok(Copied::Skipped(why)));
            }
            Err(error) => self.fail(directory, pair.label(), error),
        }
        self.release(directory);
    }

    fn record(&mut self, pair: &Pair, action: SyncAction, bytes: u64) {
        let Some(kind) = pair
            .source
            .as_ref()
            .or(pair.target.as_ref())
            .map(|node| node.attr.kind)
        else {
            return;
        };
        match action {
            SyncAction::Delete => self.report.deleted += 1,
            SyncAction::Attributes => self.report.updated += 1,
            _ if kind == FileKind::Directory => self.report.directories += 1,
            _ => {
                self.report.files += 1;
                self.report.bytes += bytes;
                self.report_outcome(pair.label(), Ok(Copied::File(bytes)));
            }
        }
        let path = &pair.path[..];
        (self.changed)(SyncChange {
            path,
            action,
            kind,
            bytes,
        });
    }

    fn fail(&mut self, directory: u64, place: &Place, error: Error) {
        if let Some(directory) = self.directories.get_mut(&directory) {
            directory.keeps_entries = true;
        }
        self.report.failed += 1;
        self.report_outcome(place, Err(error));
    }

    /// Passes an outcome to the transfer, which updates the progress, calls its listener and decides when to give up.
    fn report_outcome(&self, place: &Place, outcome: Result<Copied>) {
        let path = place.local().to_path_buf();
        self.jobs
            .transfer
            .handle(&mut TreeReport::default(), path, outcome);
    }
}

fn similar_names(pairs: &[Pair]) -> HashMap<String, Vec<(Vec<u8>, bool)>> {
    let mut similar: HashMap<_, Vec<_>> = HashMap::new();
    for pair in pairs {
        let name = (pair.place.name.clone(), pair.source.is_some());
        similar
            .entry(folded(&pair.place.name))
            .or_default()
            .push(name);
    }
    similar.retain(|_, names| names.len() > 1);
    similar
}

/// Orders the entries of the second pass. A directory that a file replaces becomes a deletion and a later copy.
fn deletions_first(pairs: Vec<Pair>) -> Vec<Pair> {
    let mut deletions = Vec::new();
    let mut others = Vec::new();
    for mut pair in pairs {
        if pair.source.is_none() {
            deletions.push(pair);
            continue;
        }
        if pair.target_is_directory() && !pair.source_is_directory() && !pair.is_protected {
            let target = pair.target.take();
            deletions.push(Pair {
                source: None,
                target,
                ..pair.clone()
            });
        }
        others.push(pair);
    }
    deletions.append(&mut others);
    deletions
}
