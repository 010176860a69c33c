//! Restores everything that was deleted below a directory.
//!
//! Each free name goes to its most recently deleted entry. A deleted directory whose name is taken by another directory
//! is merged into that one.

use super::walk::{DeletedEntry, UndeleteEvent, ends_walk, walk};
use crate::client::Client;
use crate::client::files::unnamed::RELEASED_PREFIX;
use crate::client::namespace::child_path;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{FileKind, Op, Removed, RenameMode};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Options for [`Client::undelete_below`]. Start from the default, which restores everything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UndeleteOptions {
    /// Restore only entries that were deleted at or after this time.
    pub since: Option<Nanos>,
    /// Report what would be restored, and change nothing. Write permissions are not checked.
    pub dry_run: bool,
}

impl UndeleteOptions {
    fn selects(&self, removed: &Removed) -> bool {
        self.since.is_none_or(|since| removed.removed_at() >= since)
            && !removed.name.starts_with(RELEASED_PREFIX.as_bytes())
    }
}

/// A directory to restore entries into.
struct Target {
    path: Vec<u8>,
    inode: InodeId,
    /// Deleted directories of the same path, whose contents move here.
    merged: Vec<DeletedEntry>,
}

/// A deleted entry, and the directory that has it.
struct Candidate {
    entry: DeletedEntry,
    dir: InodeId,
    /// Whether the entry still has its name in `dir`, which is part of a tree that was removed in one step.
    is_linked: bool,
}

/// A name in a target directory.
#[derive(Default)]
struct Slot {
    current: Option<(InodeId, FileKind)>,
    candidates: Vec<Candidate>,
}

/// The result of restoring into one directory.
#[derive(Default)]
struct Visited {
    events: Vec<UndeleteEvent>,
    below: Vec<Target>,
}

impl Candidate {
    fn deleted(path: Vec<u8>, dir: InodeId, removed: Removed) -> Candidate {
        let Removed { at, attr, .. } = removed;
        Candidate {
            entry: DeletedEntry { path, at, attr },
            dir,
            is_linked: false,
        }
    }

    /// The operation that gives it `name` in `to`, and fails if that exists.
    fn restore(&self, to: InodeId, name: &[u8]) -> Op {
        if self.is_linked {
            Op::Rename {
                from: self.dir,
                from_name: name.to_vec(),
                to,
                to_name: name.to_vec(),
                mode: RenameMode::NoReplace,
            }
        } else {
            Op::Undelete {
                dir: self.dir,
                name: name.to_vec(),
                at: self.entry.at,
                to,
                to_name: name.to_vec(),
            }
        }
    }
}

impl Visited {
    /// Records the outcome for the candidates of a name, which are sorted newest first. `restored` is the result of
    /// restoring the first one, if the name was free.
    fn settle(&mut self, slot: Slot, restored: Option<Result<()>>) {
        let mut entries = slot.candidates.into_iter().map(|one| one.entry).peekable();
        let Some(first) = entries.peek().cloned() else {
            return;
        };
        let path = first.path.clone();
        let (inode, kind) = slot.current.unwrap_or((first.attr.inode, first.attr.kind));
        // The most recently deleted version is the one that the user is missing.
        let mut is_reported = restored.is_some();
        match restored {
            None => {}
            Some(Ok(())) => self.events.push(UndeleteEvent::Restored(first)),
            Some(Err(error)) => {
                return self.events.push(match error.code {
                    Code::Exists => UndeleteEvent::Conflict(first),
                    _ => UndeleteEvent::failed(path, error),
                });
            }
        }
        let mut merged = Vec::new();
        for entry in entries.filter(|entry| entry.attr.inode != inode) {
            if entry.is_directory() && kind == FileKind::Directory {
                merged.push(entry);
            } else if entry.is_directory() || !is_reported {
                is_reported = true;
                self.events.push(UndeleteEvent::Conflict(entry));
            } else {
                self.events.push(UndeleteEvent::Superseded(entry));
            }
        }
        if kind == FileKind::Directory {
            self.below.push(Target {
                path,
                inode,
                merged,
            });
        }
    }
}

impl Client {
    /// Restores `path` and everything below it that was deleted, including the contents of deleted directories.
    /// Nothing that exists is replaced. `report` receives the outcome for each entry, parents first.
    ///
    /// The restore is not atomic. If it is interrupted, repeating it restores the rest.
    ///
    /// # Errors
    /// `NotFound` if `path` neither exists nor was deleted; `Unreachable` or `UnknownOutcome` if the cluster stops
    /// responding. Failures of single entries go to `report`.
    pub async fn undelete_below(
        &self,
        path: &[u8],
        options: UndeleteOptions,
        mut report: impl FnMut(UndeleteEvent),
    ) -> Result<()> {
        let start = self.start_of(path).await?;
        let current = start.current.map(|attr| (attr.inode, attr.kind));
        let directory = start.directory.map(|inode| (inode, FileKind::Directory));
        let mut slots = BTreeMap::new();
        for removed in start.removed {
            if options.selects(&removed) {
                let slot = slots.entry(removed.name.clone()).or_insert_with(|| Slot {
                    current: directory.or(current),
                    candidates: Vec::new(),
                });
                let candidate = Candidate::deleted(start.path.clone(), start.parent, removed);
                slot.candidates.push(candidate);
            }
        }
        let mut first = Visited::default();
        match start.directory.filter(|_| slots.is_empty()) {
            Some(inode) => first.below.push(Target {
                path: start.path,
                inode,
                merged: Vec::new(),
            }),
            None => self.fill(start.parent, slots, options, &mut first).await?,
        }
        first.events.into_iter().for_each(&mut report);

        let visit = |target: Target| {
            let client = self.clone();
            async move {
                let visited = client.restore_into(&target, options).await;
                (target.path, visited)
            }
        };
        walk(first.below, visit, |(path, visited)| match visited {
            Ok(Visited { events, below }) => {
                events.into_iter().for_each(&mut report);
                Ok(below)
            }
            Err(error) if ends_walk(&error) => Err(error),
            Err(error) => {
                report(UndeleteEvent::failed(path, error));
                Ok(Vec::new())
            }
        })
        .await
    }

    async fn restore_into(&self, target: &Target, options: UndeleteOptions) -> Result<Visited> {
        let mut visited = Visited::default();
        let mut slots: BTreeMap<Vec<u8>, Slot> = BTreeMap::new();
        let own = self.deleted_in(&target.path, target.inode, options).await?;
        let mut found = vec![own];
        for source in &target.merged {
            match self.contents_of(source, options).await {
                Ok(candidates) => found.push(candidates),
                Err(error) if ends_walk(&error) => return Err(error),
                Err(error) => {
                    let failed = UndeleteEvent::failed(source.path.clone(), error);
                    visited.events.push(failed);
                }
            }
        }
        for (name, candidate) in found.into_iter().flatten() {
            slots.entry(name).or_default().candidates.push(candidate);
        }
        let mut entries = self.list(target.inode, false);
        while let Some(entry) = entries.next().await? {
            match slots.get_mut(&entry.name) {
                Some(slot) => slot.current = Some((entry.inode, entry.kind)),
                None if entry.kind == FileKind::Directory => visited.below.push(Target {
                    path: child_path(&target.path, &entry.name),
                    inode: entry.inode,
                    merged: Vec::new(),
                }),
                None => {}
            }
        }
        self.fill(target.inode, slots, options, &mut visited)
            .await?;
        Ok(visited)
    }

    /// The selected entries that were deleted from `dir`, with their names.
    async fn deleted_in(
        &self,
        path: &[u8],
        dir: InodeId,
        options: UndeleteOptions,
    ) -> Result<Vec<(Vec<u8>, Candidate)>> {
        let mut removed = self.removed_from(dir).await?;
        removed.retain(|removed| options.selects(removed));
        let named = |removed: Removed| {
            let name = removed.name.clone();
            let candidate = Candidate::deleted(child_path(path, &name), dir, removed);
            (name, candidate)
        };
        Ok(removed.into_iter().map(named).collect())
    }

    /// Everything that a deleted directory can contribute to another one.
    async fn contents_of(
        &self,
        source: &DeletedEntry,
        options: UndeleteOptions,
    ) -> Result<Vec<(Vec<u8>, Candidate)>> {
        let dir = source.attr.inode;
        let at = source.at;
        let mut found = self.deleted_in(&source.path, dir, options).await?;
        let mut entries = self.list(dir, true);
        while source.is_whole_tree()
            && let Some(entry) = entries.next().await?
        {
            let attr = match entry.attr {
                Some(attr) => attr,
                None => self.lookup(dir, &entry.name).await?,
            };
            let path = child_path(&source.path, &entry.name);
            let candidate = Candidate {
                entry: DeletedEntry { path, at, attr },
                dir,
                is_linked: true,
            };
            found.push((entry.name, candidate));
        }
        Ok(found)
    }

    /// Gives each free name of `dir` to its newest candidate.
    async fn fill(
        &self,
        dir: InodeId,
        mut slots: BTreeMap<Vec<u8>, Slot>,
        options: UndeleteOptions,
        visited: &mut Visited,
    ) -> Result<()> {
        let mut ops = Vec::new();
        for (name, slot) in &mut slots {
            slot.candidates.sort_by_key(|one| Reverse(one.entry.at));
            if slot.current.is_none() {
                ops.push(slot.candidates[0].restore(dir, name));
            }
        }
        let results = if options.dry_run {
            vec![Ok(()); ops.len()]
        } else {
            self.apply_each(&ops).await?
        };
        let mut results = results.into_iter();
        for slot in slots.into_values() {
            let restored = slot.current.is_none().then(|| results.next());
            visited.settle(slot, restored.flatten());
        }
        Ok(())
    }
}
