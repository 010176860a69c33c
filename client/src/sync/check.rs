//! Compares two trees without changing them.

use super::contents::{LongFiles, are_equal};
use super::pairs::{Entries, Pair, Trees};
use super::{Exclude, Location, top};
use crate::client::namespace::not_found;
use crate::client::namespace::walk::{Step, Walk};
use quarry_common::error::{Code, Error, Result};
use quarry_common::task::{self, BoxFuture};
use quarry_common::wire::meta::FileKind;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;

/// Entries that are compared concurrently.
const JOBS: usize = 32;

/// Options for [`check()`]. Start from [`Default`].
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct CheckOptions {
    /// Whether files of the same size count as equal without being read.
    pub size_only: bool,
    /// Whether to ignore entries that only the target has.
    pub one_way: bool,
    /// Entries that are ignored in both trees.
    pub exclude: Option<Exclude>,
}

/// How an entry differs. Pairs give the source first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckMismatch {
    /// Only the source has this entry.
    Missing(FileKind),
    /// Only the target has this entry.
    Extra(FileKind),
    /// The types differ.
    Kind(FileKind, FileKind),
    /// The sizes of two files differ.
    Size(u64, u64),
    /// The data of two files differs, or the numbers of two devices.
    Contents,
    /// Two symbolic links have different targets.
    LinkTarget,
}

/// A finding of [`check()`], with the entry's path below the top of the tree.
#[derive(Debug)]
pub enum CheckEvent<'a> {
    /// The entry differs.
    Differs(&'a [u8], CheckMismatch),
    /// The entry could not be compared.
    Failed(&'a [u8], &'a Error),
}

/// The totals of a [`check()`]. The trees are equal if `differences` and `failed` are 0.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct CheckReport {
    /// Entries other than directories that are equal.
    pub equal: u64,
    /// Entries that differ.
    pub differences: u64,
    /// Entries that could not be compared.
    pub failed: u64,
}

/// Compares the names, types, contents and link targets of two trees, and calls `found` for each finding in the order of
/// the walk. Modes, times and owners are not compared.
///
/// # Errors
/// Either path does not exist, or the cluster stops responding.
pub async fn check(
    source: &Location,
    target: &Location,
    options: &CheckOptions,
    mut found: impl FnMut(CheckEvent<'_>) + Send,
) -> Result<CheckReport> {
    check_boxed(source, target, options, &mut found).await
}

#[inline(never)]
fn check_boxed<'a>(
    source: &'a Location,
    target: &'a Location,
    options: &'a CheckOptions,
    found: &'a mut (dyn FnMut(CheckEvent<'_>) + Send),
) -> BoxFuture<'a, Result<CheckReport>> {
    Box::pin(async move {
        let trees = Trees::new(source, target, options.exclude.clone())?;
        let top = Box::pin(top::resolve(&trees)).await?;
        if top.target.is_none() {
            return Err(not_found(&top.place.path));
        }
        let checker = Arc::new(Checker {
            trees,
            size_only: options.size_only,
            long_files: LongFiles::new(None),
        });
        let mut report = CheckReport::default();
        let mut waiting: VecDeque<(Vec<u8>, Verdict)> = VecDeque::new();
        let mut walk = Walk::new(Entries::new(0, vec![top]));
        loop {
            let step = walk.next().await;
            let limit = if step.is_some() { JOBS } else { 0 };
            while waiting.len() > limit
                && let Some((path, verdict)) = waiting.pop_front()
            {
                record(&mut report, &path, verdict.wait().await, found)?;
            }
            let pair = match step {
                Some(Step::Entry((_, pair))) if pair.source.is_some() || !options.one_way => pair,
                Some(_) => continue,
                None => return Ok(report),
            };
            let path = pair.path.clone();
            let mismatch = by_attributes(&pair);
            if mismatch.is_some() {
                waiting.push_back((path.clone(), Verdict::Known(Ok(mismatch))));
            }
            let is_directory = pair.source_is_directory() || pair.target_is_directory();
            if is_directory && !matches!(mismatch, Some(CheckMismatch::Kind(..))) {
                match Box::pin(checker.trees.list(&pair)).await {
                    Ok(listed) => walk.enter(Entries::new(0, listed.pairs)),
                    Err(error) if error.code == Code::Unreachable => return Err(error),
                    Err(error) => waiting.push_back((path, Verdict::Known(Err(error)))),
                }
            } else if mismatch.is_none() {
                let task = task::spawn(checker.clone().by_contents(pair));
                waiting.push_back((path, Verdict::Pending(AbortOnDropHandle::new(task))));
            }
        }
    })
}

enum Verdict {
    Known(Result<Option<CheckMismatch>>),
    Pending(AbortOnDropHandle<Result<Option<CheckMismatch>>>),
}

impl Verdict {
    async fn wait(self) -> Result<Option<CheckMismatch>> {
        match self {
            Verdict::Known(verdict) => verdict,
            Verdict::Pending(task) => task
                .await
                .map_err(|error| Error::bug("a comparison task failed").with_source(error))?,
        }
    }
}

fn record(
    report: &mut CheckReport,
    path: &[u8],
    verdict: Result<Option<CheckMismatch>>,
    found: &mut dyn FnMut(CheckEvent<'_>),
) -> Result<()> {
    match verdict {
        Ok(None) => report.equal += 1,
        Ok(Some(mismatch)) => {
            report.differences += 1;
            found(CheckEvent::Differs(path, mismatch));
        }
        // Every further entry would wait for the same deadline.
        Err(error) if error.code == Code::Unreachable => return Err(error),
        Err(error) => {
            report.failed += 1;
            found(CheckEvent::Failed(path, &error));
        }
    }
    Ok(())
}

/// The difference in existence, type or size.
pub fn by_attributes(pair: &Pair) -> Option<CheckMismatch> {
    let (source, target) = match (&pair.source, &pair.target) {
        (Some(source), Some(target)) => (&source.attr, &target.attr),
        (Some(source), None) => return Some(CheckMismatch::Missing(source.attr.kind)),
        (None, target) => {
            return target
                .as_ref()
                .map(|node| CheckMismatch::Extra(node.attr.kind));
        }
    };
    if source.kind != target.kind {
        return Some(CheckMismatch::Kind(source.kind, target.kind));
    }
    (source.kind == FileKind::File && source.size != target.size)
        .then_some(CheckMismatch::Size(source.size, target.size))
}

struct Checker {
    trees: Trees,
    size_only: bool,
    long_files: LongFiles,
}

impl Checker {
    async fn by_contents(self: Arc<Self>, pair: Pair) -> Result<Option<CheckMismatch>> {
        let (Some(source), Some(target)) = (&pair.source, &pair.target) else {
            return Ok(by_attributes(&pair));
        };
        let mismatch = match source.attr.kind {
            FileKind::File if self.size_only => return Ok(None),
            FileKind::Symlink => CheckMismatch::LinkTarget,
            _ => CheckMismatch::Contents,
        };
        let _slot = self.long_files.admit(source.attr.size).await;
        let equal = Box::pin(are_equal(&self.trees, source, target, None)).await?;
        Ok((!equal).then_some(mismatch))
    }
}
