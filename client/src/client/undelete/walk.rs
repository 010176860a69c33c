//! The events, directory walk and batching that recursive undelete and purge share.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::meta::list_op;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind, Op, Removed};
use tokio::task::JoinSet;

/// Directories that are visited concurrently.
const DIRECTORIES_AT_ONCE: usize = 16;

/// A deleted file or directory.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct DeletedEntry {
    /// The path that it had.
    pub path: Vec<u8>,
    /// The version of the deletion, which [`Client::undelete`] accepts.
    pub at: Version,
    /// The entry's attributes while it was deleted.
    pub attr: Attr,
}

impl DeletedEntry {
    /// When it was deleted.
    pub fn removed_at(&self) -> Nanos {
        self.at.time()
    }

    /// Whether this is a directory that was removed in one step, and still has its contents.
    pub fn is_whole_tree(&self) -> bool {
        self.is_directory() && self.attr.links > 0
    }

    pub(super) fn is_directory(&self) -> bool {
        self.attr.kind == FileKind::Directory
    }
}

/// The actual or, in a dry run, predicted outcome for one entry of [`Client::undelete_below`] or
/// [`Client::purge_deleted`].
#[derive(Debug)]
pub enum UndeleteEvent {
    /// The entry was restored. A [whole tree](DeletedEntry::is_whole_tree) is one entry.
    Restored(DeletedEntry),
    /// The entry stays deleted, because its name is in use.
    Conflict(DeletedEntry),
    /// The file stays deleted, because a more recently deleted version took its name.
    Superseded(DeletedEntry),
    /// The entry can no longer be restored.
    Purged {
        /// The entry.
        entry: DeletedEntry,
        /// The size of its files, except for those that still have a name.
        bytes: u64,
    },
    /// An entry could not be changed, or a directory could not be read.
    Failed {
        /// The entry or the directory.
        path: Vec<u8>,
        /// The cause. Its text names the path.
        error: Error,
    },
}

impl UndeleteEvent {
    pub(super) fn failed(path: Vec<u8>, error: Error) -> UndeleteEvent {
        let error = error.context(shown(&path));
        UndeleteEvent::Failed { path, error }
    }
}

/// The current and deleted entries of a path.
pub(super) struct Start {
    /// The path without trailing slashes, so empty for the root.
    pub path: Vec<u8>,
    pub parent: InodeId,
    /// The entry that has the name now.
    pub current: Option<Attr>,
    /// The directory that the path leads to now.
    pub directory: Option<InodeId>,
    /// The deleted versions of the name, oldest first.
    pub removed: Vec<Removed>,
}

/// Whether an error would repeat for every other entry.
pub(super) fn ends_walk(error: &Error) -> bool {
    use Code::{NotSupported, Overloaded, ReadOnly, UnknownOutcome, Unreachable, WrongRole};
    matches!(
        error.code,
        NotSupported | Overloaded | ReadOnly | UnknownOutcome | Unreachable | WrongRole
    )
}

/// Runs `visit` for each directory in `waiting`, several at a time. `collect` receives each result, and returns further
/// directories.
pub(super) async fn walk<D, T, F>(
    mut waiting: Vec<D>,
    visit: impl Fn(D) -> F,
    mut collect: impl FnMut(T) -> Result<Vec<D>>,
) -> Result<()>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let mut running = JoinSet::new();
    loop {
        while running.len() < DIRECTORIES_AT_ONCE
            && let Some(directory) = waiting.pop()
        {
            running.spawn(visit(directory));
        }
        let Some(ended) = running.join_next().await else {
            return Ok(());
        };
        let ended = ended.map_err(|error| Error::bug("a task failed").with_source(error))?;
        waiting.extend(collect(ended)?);
    }
}

impl Client {
    /// Resolves the top of a walk.
    ///
    /// # Errors
    /// `NotFound` if the path neither exists nor has deleted versions.
    pub(super) async fn start_of(&self, path: &[u8]) -> Result<Start> {
        let place = self.parent_of_deleted(path).await?;
        let directory = match self.stat(path).await {
            Ok(attr) => (attr.kind == FileKind::Directory).then_some(attr.inode),
            Err(error) if matches!(error.code, Code::NotFound | Code::NotDirectory) => None,
            Err(error) => return Err(error),
        };
        let parent = place.parent.inode;
        let removed = match self.removed_as(parent, &place.name).await {
            // Users need not be allowed to list the directory above their own.
            Err(error) if error.code == Code::AccessDenied && directory.is_some() => Vec::new(),
            removed => removed.map_err(|error| error.context(shown(path)))?,
        };
        if place.attr.is_none() && directory.is_none() && removed.is_empty() {
            let text = format!(
                "{}: no such file or directory, and no deleted one of that name is kept",
                shown(path)
            );
            return Err(Error::new(Code::NotFound, text));
        }
        let slashes = path.iter().rev().take_while(|byte| **byte == b'/').count();
        Ok(Start {
            path: path[..path.len() - slashes].to_vec(),
            parent,
            current: place.attr,
            directory,
            removed,
        })
    }

    /// Applies operations in order, in as few mutations as possible, and returns the result of each.
    ///
    /// # Errors
    /// An error that would repeat for all remaining operations.
    pub(super) async fn apply_each(&self, ops: &[Op]) -> Result<Vec<Result<()>>> {
        let mut results = Vec::with_capacity(ops.len());
        let mut batches: Vec<&[Op]> = ops.chunks(LIST_OPS_MAX).rev().collect();
        while let Some(batch) = batches.pop() {
            let op = match batch {
                [op] => op.clone(),
                ops => list_op(ops.to_vec()),
            };
            match self.mutate(op).await {
                Ok(_) => results.extend(batch.iter().map(|_| Ok(()))),
                Err(error) if ends_walk(&error) => return Err(error),
                Err(error) if batch.len() == 1 => results.push(Err(error)),
                Err(_) => {
                    let (first, second) = batch.split_at(batch.len() / 2);
                    batches.extend([second, first]);
                }
            }
        }
        Ok(results)
    }
}
