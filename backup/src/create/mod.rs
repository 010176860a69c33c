//! Creates a backup: walks a snapshot of the directory, stores its contents, and writes the manifest last.
//!
//! ```text
//! source        the snapshot, and the changes since the previous backup
//! incremental   which directories must be listed again
//! walk          open directories and their pending entries
//! jobs          reading and storing one entry
//! ```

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
use crate::repository::blobs::Blobs;
use crate::repository::lookup::base::Base;
use crate::repository::run::Run;
use crate::repository::series::Backup;
use crate::repository::writer::Writer;
use crate::repository::{Repository, is_unreadable};
use incremental::{Plan, PlanQuery, Planner};
use jobs::{Found, Jobs};
use quarry_client::{Client, Progress, SnapshotSelector, escaped};
use quarry_common::error::{Code, Error, Result};
use quarry_common::filter::Filter;
use quarry_common::ids::InodeId;
use quarry_common::limits::PAGE_ENTRIES_MAX;
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::backups::Origin;
use source::{Source, release_replaced};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use walk::Walk;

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
    /// Its id.
    pub id: BackupId,
    /// Its manifest.
    pub manifest: Manifest,
    /// The manifest's warnings, and those from after it was written.
    pub warnings: Vec<String>,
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
            let mut released = Box::pin(source.let_go(&run, client)).await;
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
    let cluster = source.client.file().cluster;
    // No prune deletes a backup that exists now until this run has ended. Packs are listed after the backups.
    let earlier = predecessors(
        repository.readable(cluster).await?,
        source,
        top.inode,
        filter,
    );
    let previous = earlier.first().map(|(_, manifest)| manifest);
    let Base { blobs, is_whole } = Base::load(run, previous).await?;
    let has_all_xattrs = source.client.user().await?.admin;
    let old_lacks_xattrs = has_all_xattrs && earlier.iter().any(|(_, old)| !old.has_all_xattrs);
    // Only a full walk finds what the previous backup lost, could not read or see, or excluded by other rules.
    let is_reusable = |previous: &Manifest| {
        is_whole
            && !old_lacks_xattrs
            && previous.unreadable().next().is_none()
            && previous.patterns().eq(filter.rules())
    };
    let previous = previous.filter(|previous| previous.root.inode == top.inode);
    let plan = match previous.filter(|_| source.is_own) {
        Some(previous) if is_reusable(previous) => plan(source, &blobs, previous).await?,
        Some(previous) => plan(source, &blobs, previous).await?.map(Plan::into_hint),
        None => None,
    };
    let writer = Arc::new(Writer::new(repository.clone(), blobs.index()));
    let jobs = Jobs::new(
        source.client.clone(),
        writer.clone(),
        blobs,
        plan,
        old_lacks_xattrs,
        progress.clone(),
    );
    let jobs = Arc::new(jobs);
    let others = &earlier[usize::from(previous.is_some())..];
    let replaced = others.iter().find(|(_, one)| one.root.inode != top.inode);
    let found = Found {
        name: Vec::new(),
        attr: top,
        old: previous.map(|previous| previous.root.clone()),
        is_in_place: true,
        namesakes: others.iter().map(|(_, one)| one.root.clone()).collect(),
    };
    let root = Walk::new(jobs.clone(), filter.clone())
        .run(&source.path, found)
        .await?;
    check_patterns(source, filter, &root, &mut notes);
    let manifest = Manifest {
        cluster,
        path: source.path.clone(),
        snapshot: manifest::Snapshot {
            at: source.snapshot.at,
            name: source.snapshot.name.clone(),
        },
        begun,
        added: writer.finish(&run.id).await?,
        ended: Nanos::now(),
        root: settings::with(root, &settings, &notes),
        unread: Unread::rules(filter).chain(jobs.unread()).collect(),
        has_all_xattrs,
    };
    // Everything that the manifest refers to is durable by now.
    run.commit(&manifest).await?;
    Ok(Created {
        id: run.id.clone(),
        manifest,
        warnings: notes.warnings,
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

/// Plans an incremental backup. Returns `None` if the changes since the previous backup are unknown.
async fn plan(source: &Source, blobs: &Blobs, previous: &Manifest) -> Result<Option<Plan>> {
    let Some(touched) = source.touched_since(&previous.snapshot).await? else {
        return Ok(None);
    };
    let mut planner = Planner::new(touched, &previous.root);
    while let Some(wanted) = planner.wanted() {
        match wanted {
            PlanQuery::Parents(inodes) => {
                for some in inodes.chunks(PAGE_ENTRIES_MAX) {
                    for attr in source.client.stat_inodes(some).await? {
                        match attr {
                            Ok(attr) => planner.handle_parent(attr.parent),
                            // The inode is not in this snapshot.
                            Err(error) if error.code == Code::Stale => {}
                            Err(error) => return Err(error),
                        }
                    }
                }
            }
            PlanQuery::Entries(folders) => {
                for (folder, contents) in folders {
                    match blobs.entries(&contents).await {
                        Ok(entries) => planner.handle_entries(folder, entries),
                        Err(error) if is_unreadable(&error) => return Ok(None),
                        Err(error) => return Err(error),
                    }
                }
            }
        }
    }
    Ok(Some(planner.finish()))
}
