//! Compares two trees, and makes one equal to the other. At least one of them is in a cluster.
//!
//! `pairs` lists both trees side by side, `plan` decides what an entry needs, `schedule` runs the entries concurrently,
//! and `jobs` changes the target. The `tree` module copies the files.

mod attributes;
mod check;
mod contents;
mod jobs;
mod links;
mod overlap;
mod pairs;
mod plan;
mod schedule;
mod side;
mod top;

pub(crate) use check::by_attributes;
pub use check::{CheckEvent, CheckMismatch, CheckOptions, CheckReport, check};
pub(crate) use contents::{LongFiles, are_equal};
pub(crate) use pairs::{Pair, Trees};
pub(crate) use side::{Node, Place};

use crate::client::Client;
use crate::tree::Transfer;
use quarry_common::error::{Code, Error, Result};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::FileKind;
use std::path::PathBuf;
use std::sync::Arc;

/// A file or directory that [`sync()`] or [`check()`] works on.
#[derive(Clone)]
pub enum Location {
    /// A path on this machine.
    Local(PathBuf),
    /// A path in the cluster. The client of a source may be a snapshot view.
    Cluster(Client, Vec<u8>),
}

/// Returns whether to leave out an entry, given its path below the top of the tree and whether it is a directory.
pub type Exclude = Arc<dyn Fn(&[u8], bool) -> bool + Send + Sync>;

/// Options for [`sync()`]. Start from [`Default`].
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct SyncOptions {
    /// Whether to delete entries of the target that the source does not have.
    pub delete: bool,
    /// Whether to report the changes without making them.
    pub dry_run: bool,
    /// Whether to compare the contents of files that have the same size and modification time.
    pub checksum: bool,
    /// Entries that are neither copied nor deleted.
    pub exclude: Option<Exclude>,
    /// Whether [`delete`](Self::delete) also deletes the excluded entries of the target.
    pub delete_excluded: bool,
    /// The most entries to delete. The others are counted in [`SyncReport::deletions_over_limit`].
    pub max_delete: Option<u64>,
}

/// The kind of change that [`sync()`] made to an entry of the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncAction {
    /// Copied an entry that the target did not have.
    Create,
    /// Replaced an entry whose contents or type differed.
    Replace,
    /// Changed only the attributes.
    Attributes,
    /// Made the name a hard link to another name in the target.
    Link,
    /// Deleted an entry that the source does not have.
    Delete,
}

/// One change to the target.
#[derive(Debug)]
#[non_exhaustive]
pub struct SyncChange<'a> {
    /// The path below the top of the tree. It is empty for the top directory.
    pub path: &'a [u8],
    /// The kind of change.
    pub action: SyncAction,
    /// The entry's type.
    pub kind: FileKind,
    /// The size of a file that was copied, and otherwise 0.
    pub bytes: u64,
}

/// The totals of a [`sync()`]. In a dry run, they count what would be done.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SyncReport {
    /// Files, links and special files that were created or replaced.
    pub files: u64,
    /// Total size of the copied files.
    pub bytes: u64,
    /// Directories that were created.
    pub directories: u64,
    /// Entries of which only the attributes were changed.
    pub updated: u64,
    /// Entries that were deleted.
    pub deleted: u64,
    /// Entries other than directories that were already equal.
    pub unchanged: u64,
    /// Entries that the caller may not create, such as devices.
    pub skipped: u64,
    /// Failures. The listener of the [`Transfer`] receives each one.
    pub failed: u64,
    /// Entries whose metadata the target could not store exactly.
    pub warnings: u64,
    /// Whether deletions were left out because a directory could not be listed or the sync stopped early.
    pub deletions_withheld: bool,
    /// Entries that were kept because of [`SyncOptions::max_delete`].
    pub deletions_over_limit: u64,
}

/// Makes the directory `target` equal to the directory `source` by copying the differences, and calls `changed` for each
/// change. If `source` is a file, `target` is its new name or a directory to put it in.
///
/// Files appear atomically, so a later call continues an interrupted one. Deletions come last, and only if both trees
/// were listed completely. The target is complete if [`SyncReport::failed`] and [`SyncReport::skipped`] are 0.
///
/// Only the client of `target` writes. Within a cluster, its user must also be allowed to read the source's files.
///
/// # Errors
/// Only if the sync cannot start: `source` does not exist, `target` cannot be created, or one contains the other.
pub async fn sync(
    source: &Location,
    target: &Location,
    options: &SyncOptions,
    transfer: &Arc<Transfer>,
    mut changed: impl FnMut(SyncChange<'_>) + Send,
) -> Result<SyncReport> {
    sync_boxed(source, target, options, transfer, &mut changed).await
}

#[inline(never)]
fn sync_boxed<'a>(
    source: &'a Location,
    target: &'a Location,
    options: &'a SyncOptions,
    transfer: &'a Arc<Transfer>,
    changed: &'a mut (dyn FnMut(SyncChange<'_>) + Send),
) -> BoxFuture<'a, Result<SyncReport>> {
    Box::pin(async move {
        if !transfer.options.replace {
            let text = "a sync replaces files: set TreeOptions::replace";
            return Err(Error::new(Code::Invalid, text));
        }
        let mut trees = Trees::new(source, target, options.exclude.clone())?;
        trees.protects_excluded = !(options.delete && options.delete_excluded);
        let top = Box::pin(top::prepare(&trees, options.dry_run)).await?;
        let jobs = jobs::Jobs::new(trees, options.clone(), transfer.clone());
        Ok(Box::pin(schedule::run(jobs, top, changed)).await)
    })
}
