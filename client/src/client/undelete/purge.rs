//! Purges deleted entries before their undelete period ends.

use super::walk::{DeletedEntry, UndeleteEvent, ends_walk, walk};
use crate::client::Client;
use crate::client::namespace::child_path;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{FileKind, Op, Read, ReadReply, Removed, View};
use std::collections::HashSet;

/// Options for [`Client::purge_deleted`]. Start from the default, which purges everything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PurgeOptions {
    /// Purge only entries that were deleted before this time.
    pub before: Option<Nanos>,
    /// Report what would be purged, and change nothing. Permissions to purge are not checked.
    pub dry_run: bool,
}

/// A directory to visit, and its path.
type Directory = (Vec<u8>, InodeId);

/// An entry to purge.
struct Selected {
    entry: DeletedEntry,
    op: Op,
    bytes: u64,
}

/// The result of purging in one directory.
#[derive(Default)]
struct Visited {
    events: Vec<UndeleteEvent>,
    below: Vec<Directory>,
    /// Directories that can be purged only after the entries that were deleted from them.
    emptied: Vec<Selected>,
}

impl Client {
    /// Permanently deletes the deleted versions of `path`, and all deleted entries below it. `report` receives the
    /// outcome for each entry.
    ///
    /// Snapshots keep what they show, and an open file lasts until it is closed. The disks free the rest within about
    /// [`FREED_AFTER`](quarry_common::limits::FREED_AFTER). The caller must be allowed to delete each name, and must own
    /// the entry or its directory. Only an administrator may purge a [whole tree](DeletedEntry::is_whole_tree).
    ///
    /// # Errors
    /// `NotFound` if `path` neither exists nor was deleted; `NotSupported` at feature level 1; `Unreachable` or
    /// `UnknownOutcome` if the cluster stops responding. Failures of single entries go to `report`.
    pub async fn purge_deleted(
        &self,
        path: &[u8],
        options: PurgeOptions,
        mut report: impl FnMut(UndeleteEvent),
    ) -> Result<()> {
        let start = self.start_of(path).await?;
        let versions = start.removed.into_iter();
        let versions = versions.map(|removed| (start.path.clone(), removed));
        let mut first = self
            .purge_among(start.parent, versions.collect(), options)
            .await?;
        let live = start.directory.map(|inode| (start.path, inode));
        first.below.extend(live);

        let mut emptied = Vec::new();
        let mut counted = HashSet::new();
        let mut collect = |visited: Visited| {
            for mut event in visited.events {
                // Several deleted names can refer to one file.
                if let UndeleteEvent::Purged { entry, bytes } = &mut event
                    && !counted.insert(entry.attr.inode)
                {
                    *bytes = 0;
                }
                report(event);
            }
            emptied.extend(visited.emptied);
            visited.below
        };
        let visit = |directory: Directory| {
            let client = self.clone();
            async move {
                match client.purge_in(&directory, options).await {
                    Err(error) if !ends_walk(&error) => Ok(Visited {
                        events: vec![UndeleteEvent::failed(directory.0, error)],
                        ..Visited::default()
                    }),
                    visited => visited,
                }
            }
        };
        let below = collect(first);
        walk(below, visit, |visited| visited.map(&mut collect)).await?;

        // A directory was found before those below it.
        emptied.reverse();
        let events = self.purge_selected(emptied, options).await?;
        events.into_iter().for_each(report);
        Ok(())
    }

    /// Permanently deletes the versions of `name` in `dir` that refer to `inode`.
    ///
    /// # Errors
    /// `AccessDenied`, `NotPermitted`; `NotSupported` at feature level 1.
    pub async fn purge_deleted_in(&self, dir: InodeId, name: &[u8], inode: InodeId) -> Result<()> {
        for Removed { name, at, attr, .. } in self.removed_as(dir, name).await? {
            if attr.inode == inode {
                self.mutate(Op::PurgeRemoved { dir, name, at }).await?;
            }
        }
        Ok(())
    }

    async fn purge_in(&self, (path, dir): &Directory, options: PurgeOptions) -> Result<Visited> {
        let mut subdirectories = Vec::new();
        let mut entries = self.list(*dir, false);
        while let Some(entry) = entries.next().await? {
            if entry.kind == FileKind::Directory {
                subdirectories.push((child_path(path, &entry.name), entry.inode));
            }
        }
        let removed = self.removed_from(*dir).await?.into_iter();
        let removed = removed.map(|removed| (child_path(path, &removed.name), removed));
        let mut visited = self.purge_among(*dir, removed.collect(), options).await?;
        visited.below.extend(subdirectories);
        Ok(visited)
    }

    /// Purges those of the deleted entries of `dir` that `options` selects. Each comes with its path.
    async fn purge_among(
        &self,
        dir: InodeId,
        removed: Vec<(Vec<u8>, Removed)>,
        options: PurgeOptions,
    ) -> Result<Visited> {
        let mut visited = Visited::default();
        let mut now = Vec::new();
        for (path, Removed { name, at, attr, .. }) in removed {
            let is_selected = options.before.is_none_or(|before| at.time() < before);
            let entry = DeletedEntry { path, at, attr };
            let is_emptied = entry.is_directory() && !entry.is_whole_tree();
            if is_emptied || entry.is_directory() && !is_selected {
                visited.below.push((entry.path.clone(), entry.attr.inode));
            }
            if is_selected {
                let bytes = self.kept_bytes(&entry).await?;
                let op = Op::PurgeRemoved { dir, name, at };
                let selected = Selected { entry, op, bytes };
                if is_emptied { visited.emptied.push(selected) } else { now.push(selected) }
            }
        }
        visited.events = self.purge_selected(now, options).await?;
        Ok(visited)
    }

    /// The size of the files that only this entry keeps. A tree that the caller may not read counts as empty.
    async fn kept_bytes(&self, entry: &DeletedEntry) -> Result<u64> {
        if !entry.is_whole_tree() {
            let is_last_name = entry.attr.kind == FileKind::File && entry.attr.links == 0;
            return Ok(if is_last_name { entry.attr.size } else { 0 });
        }
        let view = View::Live;
        let dir = entry.attr.inode;
        match self.read(Read::Usage { view, dir }).await {
            Ok(ReadReply::Usage { bytes, removed, .. }) => Ok(bytes.saturating_add(removed)),
            Err(error) if ends_walk(&error) => Err(error),
            _ => Ok(0),
        }
    }

    async fn purge_selected(
        &self,
        selected: Vec<Selected>,
        options: PurgeOptions,
    ) -> Result<Vec<UndeleteEvent>> {
        let ops: Vec<Op> = selected.iter().map(|one| one.op.clone()).collect();
        let results = if options.dry_run {
            vec![Ok(()); ops.len()]
        } else {
            self.apply_each(&ops).await?
        };
        let mut events = Vec::with_capacity(ops.len());
        for (Selected { entry, bytes, .. }, result) in selected.into_iter().zip(results) {
            match result {
                Ok(()) => events.push(UndeleteEvent::Purged { entry, bytes }),
                // It has expired or was restored in the meantime.
                Err(error) if error.code == Code::NotFound => {}
                Err(error) => events.push(UndeleteEvent::failed(entry.path, error)),
            }
        }
        Ok(events)
    }
}
