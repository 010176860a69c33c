//! Creates a backup: walks a snapshot of the directory, stores its contents, and writes the manifest last.
//!
//! ```text
//! source        the snapshot, and the changes since the previous backup
//! contents      what is reused of earlier backups
//! incremental   which directories must be listed again
//! walk          open directories and their pending entries
//! jobs          reading and storing one entry
//! ```

mod contents;
mod incremental;
mod jobs;
mod source;
mod walk;

pub use source::snapshot_of;

use crate::format::entry::{Entry, Node};
use crate::format::ids::BackupId;
use crate::format::manifest::{self, Manifest, Notes, Unread};
use crate::format::running::Task;
use crate::format::settings::{self, Settings};
use crate::repository::listing::Listing;
use crate::repository::run::Run;
use crate::repository::series::{Backup, readable};
use crate::repository::{ListedBackup, Repository};
use contents::Contents;
use quarry_client::{Client, Progress, SnapshotSelector, escaped};
use quarry_common::error::{Code, Error, Result};
use quarry_common::filter::Filter;
use quarry_common::ids::InodeId;
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::backups::Origin;
use source::{Source, release_replaced};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The limit on the bytes of all patterns, which must fit in the manifest.
const PATTERNS_LEN_MAX: usize = 1 << 20;

/// Backs up a directory from the snapshot `at`, or from a new snapshot. The manifest lists unreadable entries.
///
/// # Errors
/// Store and cluster errors. No backup is created, but the next one reuses the stored data.
pub async fn create(
    repository: &Arc<Repository>,
    client: &Client,
    path: &[u8],
    at: Option<&SnapshotSelector>,
    progress: &Arc<Progress>,
) -> Result<(BackupId, Manifest)> {
    let request = Request {
        path,
        at,
        filter: &Filter::default(),
        origin: None,
    };
    let created = create_with(repository, client, request, progress).await?;
    for warning in created.warnings {
        tracing::warn!("{warning}");
    }
    Ok((created.id, created.manifest))
}

/// The parameters of a backup.
#[doc(hidden)]
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The directory.
    pub path: &'a [u8],
    /// An existing snapshot to read.
    pub at: Option<&'a SnapshotSelector>,
    /// The entries to leave out.
    pub filter: &'a Filter,
    /// The schedule that makes the backup.
    pub origin: Option<&'a Origin>,
}

/// A new backup.
#[doc(hidden)]
pub struct Created {
    /// The backup's id.
    pub id: BackupId,
    /// The backup's manifest.
    pub manifest: Manifest,
    /// The manifest's warnings, and those from after it was written.
    pub warnings: Vec<String>,
    /// The backups that existed when the run began, and the new one.
    pub(crate) backups: Vec<ListedBackup>,
    /// Whether the run saw no sign that the repository has lost data.
    pub(crate) is_repository_whole: bool,
    /// The previous backup of the path and its directory, if that was another one.
    replaced: Option<(BackupId, InodeId)>,
}

/// Like [`create`], with patterns and warnings.
#[doc(hidden)]
#[inline(never)]
pub fn create_with<'a>(
    repository: &'a Arc<Repository>,
    client: &'a Client,
    request: Request<'a>,
    progress: &'a Arc<Progress>,
) -> BoxFuture<'a, Result<Created>> {
    Box::pin(async move {
        if request.filter.rules().map(<[u8]>::len).sum::<usize>() > PATTERNS_LEN_MAX {
            let text = "the patterns of a backup are limited to 1M: combine them with wildcards";
            return Err(Error::new(Code::TooBig, text));
        }
        let run = Run::begin(repository, Task::Create).await?;
        let made = async {
            let source = Source::take(&run, client, request.path, request.at).await?;
            let made = match Box::pin(make(&run, &source, request, progress)).await {
                // Releasing the snapshots would only wait for the same server again.
                Err(error) if error.code == Code::Unreachable => return Err(error),
                made => made,
            };
            let mut released = Box::pin(source.let_go(&run, client, made.is_ok())).await;
            let mut created = made?;
            if let Some(replaced) = &created.replaced {
                released = released.and(Box::pin(release_replaced(&run, client, replaced)).await);
            }
            if let Err(error) = released {
                created.warnings.push(format!(
                    "cannot release the snapshots of earlier backups yet: {error}"
                ));
            }
            Ok(created)
        };
        let made = made.await;
        run.end().await;
        made
    })
}

/// Selects the backups that a new one takes versions from, without duplicates. `all` is ordered oldest first.
///
/// They are the newest of the same directory, the newest of the same path, and the newest that excludes no more.
fn predecessors(
    mut all: Vec<Backup>,
    source: &Source,
    top: InodeId,
    filter: &Filter,
) -> Vec<Backup> {
    let cluster = source.client.file().cluster;
    all.retain(|(_, one)| one.cluster == cluster);
    all.retain(|(_, one)| one.root.inode == top || one.path == source.path);
    // A backup of an old snapshot prefers those of still older ones.
    all.sort_by_key(|(_, one)| one.snapshot.at <= source.snapshot.at);
    let tests: [&dyn Fn(&Manifest) -> bool; 3] = [
        &|one| one.root.inode == top,
        &|one| one.path == source.path,
        &|one| one.patterns().next().is_none() || one.patterns().eq(filter.rules()),
    ];
    let mut found = Vec::new();
    for test in tests {
        let newest = all.iter().rfind(|(_, one)| test(one));
        found.extend(newest.filter(|one| !found.contains(*one)).cloned());
    }
    found
}

async fn make(
    run: &Run,
    source: &Source,
    request: Request<'_>,
    progress: &Arc<Progress>,
) -> Result<Created> {
    let filter = request.filter;
    let begun = Nanos::now();
    let repository = &run.repository;
    // The snapshot's totals include the excluded entries.
    if filter.is_empty() && source.is_own {
        let (files, bytes) = (source.snapshot.files, source.snapshot.bytes);
        progress.files_total.store(files, Ordering::Relaxed);
        progress.bytes_total.store(bytes, Ordering::Relaxed);
        progress.walk_done.store(true, Ordering::Relaxed);
    }
    let top = source.client.stat(&source.path).await?;
    if top.kind != FileKind::Directory {
        return Err(
            Error::new(Code::NotDirectory, "not a directory").context(escaped(&source.path))
        );
    }
    let mut notes = Notes {
        origin: request.origin.cloned(),
        ..Notes::default()
    };
    let settings = current_settings(source, top.inode, &mut notes).await?;
    // No prune deletes a backup that exists now until this run has ended. Packs are listed after the backups.
    let listing = Listing::load(repository, &run.lists).await?;
    let mut backups = listing.read().await?;
    let contents = Contents {
        run,
        source,
        filter,
        earlier: &predecessors(readable(&backups), source, top.inode, filter),
        top: &top,
        has_all_xattrs: source.client.user().await?.admin,
        progress,
    };
    let mut stored = Box::pin(contents.store(true)).await?;
    if stored.has_found_damage {
        // The result may refer to the damaged blobs. They are recorded now, so a second walk stores them again.
        for counter in [&progress.files, &progress.bytes, &progress.directories] {
            counter.store(0, Ordering::Relaxed);
        }
        let added = stored.added;
        stored = Box::pin(contents.store(false)).await?;
        stored.added += added;
    }
    check_patterns(source, filter, &stored.root, &mut notes);
    let manifest = Manifest {
        cluster: source.client.file().cluster,
        path: source.path.clone(),
        snapshot: manifest::Snapshot {
            at: source.snapshot.at,
            name: source.snapshot.name.clone(),
        },
        begun,
        added: stored.added,
        ended: Nanos::now(),
        root: settings::with(stored.root, &settings, &notes),
        unread: Unread::rules(filter).chain(stored.unread).collect(),
        has_all_xattrs: contents.has_all_xattrs,
    };
    // Everything that the manifest refers to is durable by now.
    run.commit(&manifest).await?;
    backups.push(ListedBackup {
        id: run.id.clone(),
        manifest: Ok(manifest.clone()),
    });
    listing.write_cache(&backups).await;
    let replaced = (contents.earlier.iter()).find(|(_, one)| one.root.inode != top.inode);
    Ok(Created {
        id: run.id.clone(),
        manifest,
        warnings: notes.warnings,
        backups,
        is_repository_whole: stored.is_repository_whole,
        replaced: replaced.map(|(id, one)| (id.clone(), one.root.inode)),
    })
}

/// Warns about patterns that are probably mistakes.
fn check_patterns(source: &Source, filter: &Filter, root: &Entry, notes: &mut Notes) {
    let has_no_files = matches!(&root.node, Node::Directory { below, .. } if below.files == 0);
    notes.excludes_all = has_no_files && !filter.is_empty() && source.snapshot.files > 0;
    if notes.excludes_all {
        notes.warnings.push(
            "the backup has no files: check its patterns with 'quarry backup create --dry-run'"
                .into(),
        );
    }
    // The schedules of release 0.4.0 may have such a rule.
    if let Some(rule) = filter.rules().find(|rule| rule.starts_with(b"- !")) {
        notes.warnings.push(format!(
            "the pattern '{}' keeps nothing: use --include, or '\\!' for a literal '!'",
            escaped(&rule[2..])
        ));
    }
}

/// The settings of the directories that are backed up. Not all settings have a history, so these are the current ones.
async fn current_settings(source: &Source, top: InodeId, notes: &mut Notes) -> Result<Settings> {
    let present = source.client.live();
    match present.settings_below(top).await {
        Err(error) if matches!(error.code, Code::AccessDenied | Code::TooBig | Code::Stale) => {
            notes.warnings.push(format!(
                "quotas, policies and schedules are not backed up: {error}"
            ));
            Ok(Settings::new())
        }
        settings => settings,
    }
}
