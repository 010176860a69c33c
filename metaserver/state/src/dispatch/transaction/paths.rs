//! Resolves the paths of a transaction with the code that answers reads.

use super::Run;
use crate::format::op_error::{OpError, OpResult};
use crate::format::text::quoted;
use crate::read;
use bytes::Bytes;
use quarry_common::wire::meta::{Attr, Caller, Destination, FileKind, Resolved};
use quarry_common::{Code, Result};
use quarry_metaserver_store::{Family, KvRead, Visit};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The errors with which a walk refuses a path. Any other means that a record is damaged.
const REFUSALS: [Code; 7] = [
    Code::NotFound,
    Code::NotDirectory,
    Code::AccessDenied,
    Code::TooManySymlinks,
    Code::NameTooLong,
    Code::Invalid,
    Code::Stale,
];

/// Counts the reads of a walk, and notes whether the store failed.
struct Metered<'a> {
    state: &'a dyn KvRead,
    reads: AtomicU64,
    has_failed: AtomicBool,
}

impl Metered<'_> {
    fn note<T>(&self, result: Result<T>) -> Result<T> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.has_failed.fetch_or(result.is_err(), Ordering::Relaxed);
        result
    }
}

impl KvRead for Metered<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.note(self.state.get(family, key))
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.note(self.state.scan(family, from, to, visit))
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        self.note(self.state.last_before(family, low, high))
    }
}

/// Turns the refusal of a path that leads nowhere into `None`.
pub(super) fn if_present<T>(result: OpResult<T>) -> OpResult<Option<T>> {
    match result {
        Err(OpError::Refused(error))
            if matches!(error.code, Code::NotFound | Code::NotDirectory) =>
        {
            Ok(None)
        }
        other => other.map(Some),
    }
}

/// The error for a path whose last name does not exist.
pub(super) fn not_found(path: &[u8]) -> OpError {
    let text = format!("'{}': no such file or directory", quoted(path));
    OpError::refused(Code::NotFound, text)
}

/// Refuses a path that ends in a slash as the name of something that is not a directory.
pub(super) fn check_no_slash(path: &[u8]) -> OpResult<()> {
    if !path.ends_with(b"/") {
        return Ok(());
    }
    let text = format!(
        "'{}' is not a directory: create it first, or remove the final '/'",
        quoted(path)
    );
    Err(OpError::refused(Code::NotDirectory, text))
}

/// Refuses the root directory as an entry to change.
pub(super) fn check_not_root(path: &[u8]) -> OpResult<()> {
    if !path.is_empty() && path.iter().all(|byte| *byte == b'/') {
        let text = "'/' cannot be created, replaced, moved or removed";
        return Err(OpError::refused(Code::Invalid, text));
    }
    Ok(())
}

impl Run<'_, '_> {
    pub(super) fn walk(&mut self, path: &[u8], end: read::PathEnd) -> OpResult<Resolved> {
        self.check_effort()?;
        if !path.starts_with(b"/") {
            let text = format!("'{}': the path must start with '/'", quoted(path));
            return Err(OpError::refused(Code::Invalid, text));
        }
        self.metered(|state, caller| read::resolve(state, caller, path, end))
    }

    /// Runs a path walk of the read code, counts the records that it reads, and separates refusals from store failures.
    pub(super) fn metered<T>(
        &mut self,
        walk: impl FnOnce(&dyn KvRead, &Caller) -> Result<T>,
    ) -> OpResult<T> {
        let state = Metered {
            state: self.txn.state(),
            reads: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
        };
        let resolved = walk(&state, self.actor.caller);
        let (reads, has_failed) = (state.reads.into_inner(), state.has_failed.into_inner());
        self.txn.see_names(reads);
        resolved.map_err(|error| match error.code {
            _ if has_failed => OpError::Broken(error),
            // A dry run sees the inodes of all shards, so an inode that it cannot find no longer exists.
            Code::CrossDevice if self.txn.is_planning() => {
                OpError::refused(Code::Stale, format!("{error}, and no longer exists"))
            }
            Code::CrossDevice => self.txn.needs_transaction(),
            code if REFUSALS.contains(&code) => OpError::Refused(error),
            _ => OpError::Broken(error),
        })
    }

    /// The attributes at a path, or `None` if it leads nowhere. `follow` applies to a final symbolic link.
    pub(super) fn stat(&mut self, path: &[u8], follow: bool) -> OpResult<Option<Attr>> {
        let resolved = if_present(self.walk(path, read::PathEnd::Existing { follow }))?;
        Ok(resolved.and_then(|resolved| resolved.attr))
    }

    /// The last name of a path, which need not exist, and its directory.
    pub(super) fn entry(&mut self, path: &[u8]) -> OpResult<Resolved> {
        check_not_root(path)?;
        self.walk(path, read::PathEnd::Name)
    }

    /// The entry that a write to `path` changes: that of the target, if `path` is a symbolic link.
    pub(super) fn written_entry(&mut self, path: &[u8]) -> OpResult<Resolved> {
        let entry = self.entry(path)?;
        match entry.attr.as_ref().map(|attr| attr.kind) {
            Some(FileKind::Symlink) => self.walk(path, read::PathEnd::Existing { follow: true }),
            Some(_) => Ok(entry),
            None => check_no_slash(path).map(|()| entry),
        }
    }

    /// The path that a destination stands for.
    pub(super) fn destination(&mut self, to: &Destination) -> OpResult<Vec<u8>> {
        if let Some(name) = &to.name_in_directory
            && let Some(found) = self.stat(&to.path, true)?
            && found.kind == FileKind::Directory
        {
            let directory = to.path.strip_suffix(b"/").unwrap_or(&to.path);
            return Ok([directory, b"/", name].concat());
        }
        Ok(to.path.clone())
    }
}
