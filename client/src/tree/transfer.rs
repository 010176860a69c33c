//! State shared by all files and trees of one transfer: options, progress, the upload memory budget, and the decision
//! to give up early.

use super::hard_links::HardLinks;
use super::local::queue::BlockingQueue;
use super::local::{Names, is_out_of_space};
use super::mismatch::{Aspect, Mismatch, refusal};
use super::preserve::Settler;
use super::slots::SMALL_LEN_MAX;
use super::throttle::RateLimit;
use super::upload::FileKey;
use super::{Copied, CopyRules, TreeOptions, TreeReport, local_error, same_destination};
use crate::client::Client;
use crate::client::fsck::KnownLoss;
use crate::client::namespace::shown;
use crate::file::progress::Progress;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::sync::lock;
use quarry_common::wire::meta::View;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The memory budget of all uploads, for bytes that no dataserver has acknowledged.
const HELD_LEN_MAX: u64 = 512 << 20;

/// The most that one upload buffers: half of each of three completed chunks, and of the next one.
const UPLOAD_LEN_MAX: u64 = 128 << 20;

/// The unit in which the budget is reserved.
const HELD_UNIT: u64 = 64 << 10;

const _: () = assert!(UPLOAD_LEN_MAX * 4 <= HELD_LEN_MAX && HELD_LEN_MAX / HELD_UNIT <= 1 << 16);

/// The number of warnings about one aspect of metadata, unless every entry is listed.
const WARNINGS_MAX: u64 = 5;

/// A problem in a tree transfer, reported as soon as it occurs. Paths refer to the source, except in warnings.
#[derive(Debug)]
pub enum TransferEvent<'a> {
    /// Copying the entry failed.
    Failed(&'a Path, &'a Error),
    /// The entry was skipped for this reason.
    Skipped(&'a Path, &'a str),
    /// The entry was copied, but some of its attributes were not.
    Warning(&'a Path, &'a str),
}

/// A callback for transfer events.
type Listener = Box<dyn Fn(TransferEvent<'_>) + Send + Sync>;

/// A callback that receives the source and the destination of a copied entry.
type EntryListener = Box<dyn Fn(&Path, &Path) + Send + Sync>;

/// A directory in the cluster and a name in it.
type ClusterName = (InodeId, Vec<u8>);

/// The destinations that the sources of one operation share.
#[derive(Default)]
pub(super) struct Destinations {
    /// The source, as a device or snapshot and an inode number, of each name written in the cluster.
    cluster: Mutex<HashMap<ClusterName, (u64, u64)>>,
    /// Local directories by canonical path.
    local: Mutex<HashMap<PathBuf, Arc<Names>>>,
    pub(super) uploaded: Arc<HardLinks<FileKey, InodeId>>,
    pub(super) downloaded: Arc<HardLinks<Source, PathBuf>>,
}

/// The shared state of one operation that uploads, downloads or copies any number of files and trees.
pub struct Transfer {
    pub(crate) options: TreeOptions,
    pub(super) copy_rules: CopyRules,
    pub(super) is_resumed: bool,
    pub(super) progress: Arc<Progress>,
    held: Semaphore,
    small_files: BlockingQueue,
    pub(super) rate_limit: Option<RateLimit>,
    /// Kept only if there are several sources, because it grows with every entry.
    pub(super) destinations: Option<Destinations>,
    tolerates_refusals: bool,
    warnings: Mutex<HashMap<(Aspect, Option<String>), u64>>,
    pub(crate) settler: Settler,
    /// The number of entries with at least one warning.
    inexact: AtomicU64,
    listener: Option<Listener>,
    entry_listener: Option<EntryListener>,
    is_disk_full: AtomicBool,
    /// The number of consecutive failures without a reply.
    unanswered: AtomicUsize,
    is_full: AtomicBool,
    /// The error with which the cluster refused this client's certificate, or a file that exceeds a quota.
    refusal: OnceLock<Error>,
    /// The copies within the cluster of files with hard links, by source. All trees of a command share them.
    copies: Mutex<HashMap<Source, InodeId>>,
    /// The chunks that a copy must not share in silence. They are fetched for the first file.
    known_loss: tokio::sync::OnceCell<KnownLoss>,
    /// The number of restored files that have lost data, and the path of the first.
    pub(crate) restored_loss: Mutex<Option<(u64, Vec<u8>)>>,
}

/// The source of a copy: an inode, and the version of its snapshot unless it is live.
pub(super) type Source = (Option<Version>, InodeId);

pub(super) fn source_of(view: View, file: InodeId) -> Source {
    match view {
        View::Live => (None, file),
        View::Snapshot { at, .. } => (Some(at), file),
    }
}

impl Transfer {
    /// Creates a transfer that records its progress in `progress`.
    pub fn new(options: TreeOptions, progress: Arc<Progress>) -> Transfer {
        Transfer {
            options,
            progress,
            held: Semaphore::new((HELD_LEN_MAX / HELD_UNIT) as usize),
            small_files: BlockingQueue::default(),
            copy_rules: CopyRules::default(),
            is_resumed: false,
            rate_limit: None,
            destinations: None,
            tolerates_refusals: false,
            warnings: Mutex::default(),
            settler: Settler::default(),
            inexact: AtomicU64::new(0),
            entry_listener: None,
            is_disk_full: AtomicBool::new(false),
            listener: None,
            unanswered: AtomicUsize::new(0),
            is_full: AtomicBool::new(false),
            refusal: OnceLock::new(),
            copies: Mutex::default(),
            known_loss: tokio::sync::OnceCell::new(),
            restored_loss: Mutex::default(),
        }
    }

    /// The chunks that the cluster of `client` knew to be unreadable when this was first called.
    pub(crate) async fn known_loss(&self, client: &Client) -> &KnownLoss {
        let fetch = || Box::pin(KnownLoss::fetch(client));
        self.known_loss.get_or_init(fetch).await
    }

    /// Sets a callback that receives each failure, skipped entry and warning of a tree as it occurs.
    pub fn with_listener(
        mut self,
        listener: impl Fn(TransferEvent<'_>) + Send + Sync + 'static,
    ) -> Transfer {
        self.listener = Some(Box::new(listener));
        self
    }

    /// Sets a callback that receives the source and the destination of each entry that was copied. It also lifts the
    /// limit of five warnings about each aspect of metadata.
    pub fn with_entry_listener(
        mut self,
        listener: impl Fn(&Path, &Path) + Send + Sync + 'static,
    ) -> Transfer {
        self.entry_listener = Some(Box::new(listener));
        self
    }

    /// Treats all files and trees of this transfer as the sources of one command. A source fails with `Exists` instead
    /// of replacing what another one has written, and hard links between sources are preserved. Directories are still
    /// merged. This keeps every written name in memory.
    pub fn with_several_sources(mut self) -> Transfer {
        self.destinations = Some(Destinations::default());
        self
    }

    /// Turns an owner or extended attribute that the destination refuses from a failure into a warning.
    pub fn with_refusals_as_warnings(mut self) -> Transfer {
        self.tolerates_refusals = true;
        self
    }

    /// Says whether an unfinished copy has made the directories that exist, so that they lack their final modes.
    #[doc(hidden)]
    pub fn with_resumed(mut self, is_resumed: bool) -> Transfer {
        self.is_resumed = is_resumed;
        self
    }

    /// Sets the rules for copies within the cluster.
    pub fn with_copy_rules(mut self, rules: CopyRules) -> Transfer {
        self.copy_rules = rules;
        self
    }

    /// Returns the number of entries that were copied with a warning about their metadata.
    pub fn warnings(&self) -> u64 {
        self.inexact.load(Ordering::Relaxed)
    }

    /// Returns the progress counters.
    pub fn progress(&self) -> &Arc<Progress> {
        &self.progress
    }

    /// Waits until the budget admits an upload of `len` bytes. The reservation lasts until the permit is dropped.
    pub(super) async fn hold(&self, len: u64) -> Result<SemaphorePermit<'_>> {
        let units = len.min(UPLOAD_LEN_MAX).div_ceil(HELD_UNIT).max(1);
        let held = self.held.acquire_many(units as u32).await;
        held.map_err(|error| Error::bug("the upload memory budget is closed").with_source(error))
    }

    /// Returns the queue that reads or writes a local file of this length, unless it is worth a thread of its own.
    pub(super) fn queue_for(&self, len: u64) -> Option<&BlockingQueue> {
        (len <= SMALL_LEN_MAX).then_some(&self.small_files)
    }

    /// Returns this transfer's copy of a file with hard links, as seen in `view`.
    pub(super) fn copy_of(&self, view: View, file: InodeId) -> Option<InodeId> {
        let copies = lock(&self.copies);
        copies.get(&source_of(view, file)).copied()
    }

    /// Records the copy of a file with hard links.
    pub(super) fn keep_copy(&self, view: View, file: InodeId, copy: InodeId) {
        let mut copies = lock(&self.copies);
        copies.insert(source_of(view, file), copy);
    }

    /// Reserves a name in the cluster, whose path is `to`, for one source.
    ///
    /// # Errors
    /// `Exists` if another source has reserved it.
    pub(super) fn claim(
        &self,
        (parent, name): (InodeId, &[u8]),
        to: &[u8],
        source: (u64, u64),
    ) -> Result<()> {
        let Some(destinations) = &self.destinations else {
            return Ok(());
        };
        let mut claims = lock(&destinations.cluster);
        if *claims.entry((parent, name.to_vec())).or_insert(source) == source {
            Ok(())
        } else {
            Err(same_destination(shown(to)))
        }
    }

    /// Returns the names that this transfer writes in an existing local directory.
    pub(super) fn names_in(&self, directory: &Path) -> Result<Arc<Names>> {
        let new = || Arc::new(Names::new(directory.to_path_buf()));
        let Some(destinations) = &self.destinations else {
            return Ok(new());
        };
        let key = directory.canonicalize();
        let key = key.map_err(|error| local_error(directory, "resolve", error))?;
        let mut directories = lock(&destinations.local);
        Ok(directories.entry(key).or_insert_with(new).clone())
    }

    /// Reports that an entry was copied.
    pub(crate) fn copied(&self, from: &Path, to: &Path) {
        if let Some(listener) = &self.entry_listener {
            listener(from, to);
        }
    }

    /// Reports how the metadata at `path` differs from its source.
    ///
    /// # Errors
    /// The differences that the destination refused. All others are warnings.
    pub(crate) fn report_mismatches(&self, path: &Path, mismatches: Vec<Mismatch>) -> Result<()> {
        let is_failure = |one: &Mismatch| one.refused && !self.tolerates_refusals;
        let (failures, warnings): (Vec<_>, Vec<_>) = mismatches.into_iter().partition(is_failure);
        self.warn(path, warnings);
        refusal(path.display(), &failures).map_or(Ok(()), Err)
    }

    /// Reports all `mismatches` as warnings.
    pub(crate) fn warn(&self, path: &Path, mismatches: Vec<Mismatch>) {
        let any = u64::from(!mismatches.is_empty());
        self.inexact.fetch_add(any, Ordering::Relaxed);
        for mismatch in mismatches {
            let topic = mismatch.topic();
            let Mismatch { aspect, text, .. } = mismatch;
            let earlier = {
                let mut counts = lock(&self.warnings);
                let count = counts.entry(topic).or_default();
                std::mem::replace(count, *count + 1)
            };
            let text = match aspect {
                // These concern the whole file system.
                Aspect::XattrSupport | Aspect::TimePrecision if earlier > 0 => continue,
                _ if earlier < WARNINGS_MAX || self.entry_listener.is_some() => text,
                _ if earlier == WARNINGS_MAX => {
                    format!("{text} (further warnings of this kind are only counted)")
                }
                _ => continue,
            };
            self.notify(TransferEvent::Warning(path, &text));
        }
    }

    pub(crate) fn notify(&self, event: TransferEvent<'_>) {
        if let Some(listener) = &self.listener {
            listener(event);
        }
    }

    /// Returns the reason to stop the transfer, if any: the client is revoked, the destination is full, or as many
    /// consecutive files got no reply as there are concurrent jobs (at least two). One failure is not enough, because
    /// the session may have expired while this machine was suspended.
    pub fn given_up(&self) -> Option<Error> {
        if let Some(error) = self.refusal.get() {
            return Some(error.clone().context("the remaining files were not tried"));
        }
        if self.is_full.load(Ordering::Relaxed) {
            let text = "the cluster is full: the remaining files were not tried";
            return Some(Error::new(Code::ClusterFull, text));
        }
        if self.is_disk_full.load(Ordering::Relaxed) {
            let text = "the local destination is full: the remaining files were not tried; free some space and try again";
            return Some(Error::new(Code::Io, text));
        }
        let unanswered = self.unanswered.load(Ordering::Relaxed);
        (unanswered >= self.options.jobs.max(2)).then(|| {
            let text = format!(
                "no reply from the cluster {unanswered} times in a row: the remaining files were not tried; try again \
                 when 'quarry status' shows a healthy cluster"
            );
            Error::new(Code::Unreachable, text)
        })
    }

    /// Records an outcome for [`Transfer::given_up`]. Only a success proves the cluster alive: errors may be local.
    pub(super) fn note<T>(&self, outcome: &Result<T>) {
        match outcome {
            Ok(_) => self.unanswered.store(0, Ordering::Relaxed),
            Err(error) if is_unanswered(error.code) => {
                self.unanswered.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) if error.code == Code::ClusterFull => {
                self.is_full.store(true, Ordering::Relaxed);
            }
            Err(error) if error.code == Code::WrongRole || error.code.is_quota() => {
                self.refusal.get_or_init(|| error.clone());
            }
            Err(error) if is_out_of_space(error) => {
                self.is_disk_full.store(true, Ordering::Relaxed)
            }
            Err(_) => {}
        }
    }

    /// Records and reports the outcome of one entry of a tree.
    pub(crate) fn handle(&self, report: &mut TreeReport, path: PathBuf, outcome: Result<Copied>) {
        if !matches!(outcome, Ok(Copied::Skipped(_))) {
            self.note(&outcome);
        }
        if matches!(outcome, Ok(Copied::File(_) | Copied::Link)) {
            Progress::add(&self.progress.files, 1);
        }
        match outcome {
            Ok(Copied::File(len)) => {
                report.files += 1;
                report.bytes += len;
            }
            Ok(Copied::Link) => report.links += 1,
            Ok(Copied::Skipped(why)) => {
                self.notify(TransferEvent::Skipped(&path, &why));
                report.skipped.push((path, why));
            }
            Err(error) => {
                self.notify(TransferEvent::Failed(&path, &error));
                report.failed.push((path, error));
            }
        }
    }

    /// Records and reports the failure of one entry of a tree.
    pub(super) fn fail(&self, report: &mut TreeReport, path: PathBuf, error: Error) {
        self.handle(report, path, Err(error));
    }

    /// Reports that the rest of a tree was skipped, if the transfer stopped early.
    pub(super) fn end(&self, report: &mut TreeReport, top: &Path, given_up: Option<Error>) {
        if let Some(error) = given_up {
            self.notify(TransferEvent::Failed(top, &error));
            report.failed.push((top.to_path_buf(), error));
        }
    }
}

/// Whether an error means that the cluster did not serve the request, or that its outcome is unknown.
pub(super) fn is_unanswered(code: Code) -> bool {
    matches!(
        code,
        Code::Unreachable | Code::UnknownOutcome | Code::Overloaded
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revoked_client_does_not_try_the_remaining_files() {
        let transfer = Transfer::new(TreeOptions::default(), Arc::default());
        transfer.note::<()>(&Err(Error::new(Code::AccessDenied, "one file")));
        assert_eq!(transfer.given_up(), None);
        transfer.note::<()>(&Err(Error::new(Code::WrongRole, "revoked")));
        assert_eq!(transfer.given_up().unwrap().code, Code::WrongRole);
    }

    #[test]
    fn warnings_are_limited_for_each_aspect_and_refusals_are_failures() {
        let heard = Arc::new(AtomicUsize::new(0));
        let counter = heard.clone();
        let transfer = Transfer::new(TreeOptions::default(), Arc::default());
        let transfer = transfer.with_listener(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
        });
        let report = |mismatch| transfer.report_mismatches(Path::new("a"), vec![mismatch]);
        for _ in 0..100 {
            report(Mismatch::hard_link()).unwrap();
        }
        report(Mismatch::set_ids(0o755, 0o4755)).unwrap();
        assert_eq!(heard.load(Ordering::Relaxed), 7);
        assert_eq!(transfer.warnings(), 101);
        let refused = report(Mismatch::owner((0, 0), (1, 1), "denied"));
        assert_eq!(refused.unwrap_err().code, Code::NotPermitted);
    }

    #[test]
    fn copies_from_different_views_are_distinct() {
        let transfer = Transfer::new(TreeOptions::default(), Arc::default());
        let (dir, file, copy) = (InodeId(1), InodeId(7), InodeId(8));
        let then = |at| View::Snapshot {
            dir,
            at: Version(at),
        };
        transfer.keep_copy(then(5), file, copy);
        assert_eq!(transfer.copy_of(then(5), file), Some(copy));
        assert_eq!(transfer.copy_of(then(6), file), None);
        assert_eq!(transfer.copy_of(View::Live, file), None);
    }
}
