//! State shared by all files and trees of one transfer: options, progress, the upload memory budget, and the decision
//! to give up early.

use super::{Copied, TreeOptions, TreeReport};
use crate::file::progress::Progress;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::View;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use tokio::sync::{Semaphore, SemaphorePermit};

/// What uploads may hold together: bytes that no dataserver has acknowledged.
const HELD_LEN_MAX: u64 = 512 << 20;

/// The most that one upload holds: half of each of three chunks that were ended, and of the next one.
const UPLOAD_LEN_MAX: u64 = 128 << 20;

/// It is counted in units of this.
const HELD_UNIT: u64 = 64 << 10;

const _: () = assert!(UPLOAD_LEN_MAX * 4 <= HELD_LEN_MAX && HELD_LEN_MAX / HELD_UNIT <= 1 << 16);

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

/// The shared state of one operation that uploads, downloads or copies any number of files and trees.
pub struct Transfer {
    pub(super) options: TreeOptions,
    pub(super) progress: Arc<Progress>,
    held: Semaphore,
    without_xattrs: AtomicBool,
    listener: Option<Listener>,
    /// Failures in a row that say that nobody answers.
    unanswered: AtomicUsize,
    is_full: AtomicBool,
    /// The error with which the cluster refused this client's certificate.
    revoked: OnceLock<Error>,
    /// Copies within the cluster of files of several names, by what they were made from: for all trees of a command.
    copies: Mutex<HashMap<Source, InodeId>>,
}

/// What a copy was made from: an inode as it was in a snapshot of that version, or as it is.
type Source = (Option<Version>, InodeId);

fn source_of(view: View, file: InodeId) -> Source {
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
            without_xattrs: AtomicBool::new(false),
            listener: None,
            unanswered: AtomicUsize::new(0),
            is_full: AtomicBool::new(false),
            revoked: OnceLock::new(),
            copies: Mutex::default(),
        }
    }

    /// Sets a callback that receives each failure, skipped entry and warning of a tree as it occurs.
    pub fn with_listener(
        mut self,
        listener: impl Fn(TransferEvent<'_>) + Send + Sync + 'static,
    ) -> Transfer {
        self.listener = Some(Box::new(listener));
        self
    }

    /// Returns the progress counters.
    pub fn progress(&self) -> &Arc<Progress> {
        &self.progress
    }

    /// Waits until an upload of so many bytes may hold what it has to; it may as long as it keeps the answer.
    pub(super) async fn hold(&self, len: u64) -> Result<SemaphorePermit<'_>> {
        let units = len.min(UPLOAD_LEN_MAX).div_ceil(HELD_UNIT).max(1);
        let held = self.held.acquire_many(units as u32).await;
        held.map_err(|error| Error::bug("the upload memory budget is closed").with_source(error))
    }

    /// The copy of a file of several names, as a view shows it, if it was made in this command.
    pub(super) fn copy_of(&self, view: View, file: InodeId) -> Option<InodeId> {
        let copies = self.copies.lock().unwrap_or_else(PoisonError::into_inner);
        copies.get(&source_of(view, file)).copied()
    }

    /// Remembers a copy of a file of several names.
    pub(super) fn keep_copy(&self, view: View, file: InodeId, copy: InodeId) {
        let mut copies = self.copies.lock().unwrap_or_else(PoisonError::into_inner);
        copies.insert(source_of(view, file), copy);
    }

    /// Extended attributes could not be kept at a path; it is told of the first.
    pub(super) fn handle_without_xattrs(&self, path: &Path) {
        if !self.without_xattrs.swap(true, Ordering::Relaxed) {
            let text = "the file system does not support extended attributes; skipping them";
            self.notify(TransferEvent::Warning(path, text));
        }
    }

    fn notify(&self, event: TransferEvent<'_>) {
        if let Some(listener) = &self.listener {
            listener(event);
        }
    }

    /// Returns the reason to stop the transfer, if any: the client is revoked, the cluster is full, or as many
    /// consecutive files got no reply as there are concurrent jobs (at least two). One failure is not enough, because
    /// the session may have expired while this machine was suspended.
    pub fn given_up(&self) -> Option<Error> {
        if let Some(error) = self.revoked.get() {
            return Some(error.clone().context("the remaining files were not tried"));
        }
        if self.is_full.load(Ordering::Relaxed) {
            let text = "the cluster is full: the remaining files were not tried";
            return Some(Error::new(Code::ClusterFull, text));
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

    /// Notes how one thing went. Failures of other kinds are no signs of life: they may be local.
    pub(super) fn note<T>(&self, outcome: &Result<T>) {
        match outcome {
            Ok(_) => self.unanswered.store(0, Ordering::Relaxed),
            Err(error) if is_silence(error.code) => {
                self.unanswered.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) if error.code == Code::ClusterFull => {
                self.is_full.store(true, Ordering::Relaxed);
            }
            Err(error) if error.code == Code::WrongRole => {
                self.revoked.get_or_init(|| error.clone());
            }
            Err(_) => {}
        }
    }

    /// Notes how one thing of a tree went, and tells of it.
    pub(super) fn handle(&self, report: &mut TreeReport, path: PathBuf, outcome: Result<Copied>) {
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

    /// Notes that something of a tree failed, and tells of it.
    pub(super) fn fail(&self, report: &mut TreeReport, path: PathBuf, error: Error) {
        self.handle(report, path, Err(error));
    }

    /// Tells that the rest of a tree was not tried, if it was not.
    pub(super) fn end(&self, report: &mut TreeReport, top: &Path, given_up: Option<Error>) {
        if let Some(error) = given_up {
            self.notify(TransferEvent::Failed(top, &error));
            report.failed.push((top.to_path_buf(), error));
        }
    }
}

/// Whether an error says that nobody answers, or not what became of it.
pub(super) fn is_silence(code: Code) -> bool {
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
    fn a_copy_of_a_file_as_it_was_is_none_of_the_file_as_it_is() {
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
