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

use crate::format::ids::BackupId;
use crate::format::manifest::{self, Manifest, Unread};
use crate::format::running::Task;
use crate::format::settings::{self, Settings};
use crate::repository::blobs::Blobs;
use crate::repository::lookup::base::Base;
use crate::repository::run::Run;
use crate::repository::writer::Writer;
use crate::repository::{Repository, is_unreadable};
use incremental::{Plan, PlanQuery, Planner};
use jobs::Jobs;
use quarry_client::{Client, Progress, SnapshotSelector, escaped};
use quarry_common::error::{Code, Error, Result};
use quarry_common::filter::Filter;
use quarry_common::limits::PAGE_ENTRIES_MAX;
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use source::Source;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use walk::Walk;

/// The limit on the bytes of all patterns, which must fit in the manifest.
const PATTERNS_LEN_MAX: usize = 1 << 20;

/// Backs up a directory from the snapshot `at`, or from a new snapshot. The manifest lists unreadable entries.
///
/// # Errors
/// Those of the store and of the cluster: then there is no backup, and the next one uses what was stored.
pub async fn create(
    repository: &Arc<Repository>,
    client: &Client,
    path: &[u8],
    at: Option<&SnapshotSelector>,
    progress: &Arc<Progress>,
) -> Result<(BackupId, Manifest)> {
    create_filtered(repository, client, path, at, &Filter::default(), progress).await
}

/// Like [`create`], without the entries that `filter` excludes.
#[doc(hidden)]
#[inline(never)]
pub fn create_filtered<'a>(
    repository: &'a Arc<Repository>,
    client: &'a Client,
    path: &'a [u8],
    at: Option<&'a SnapshotSelector>,
    filter: &'a Filter,
    progress: &'a Arc<Progress>,
) -> BoxFuture<'a, Result<(BackupId, Manifest)>> {
    Box::pin(async move {
        if filter.rules().map(<[u8]>::len).sum::<usize>() > PATTERNS_LEN_MAX {
            let text = "the patterns of a backup are limited to 1M: combine them with wildcards";
            return Err(Error::new(Code::TooBig, text));
        }
        let run = Run::begin(repository, Task::Create).await?;
        let made = async {
            let source = Source::take(&run, client, path, at).await?;
            let made = Box::pin(make(&run, &source, filter, progress)).await;
            // However it went: what the next one begins with stays. Who does not answer would only be waited for once more.
            match &made {
                Err(error) if error.code == Code::Unreachable => {}
                _ => source.let_go(&run, client).await,
            }
            made
        };
        let made = made.await;
        let id = run.id.clone();
        run.end().await;
        made.map(|manifest| (id, manifest))
    })
}

async fn make(
    run: &Run,
    source: &Source,
    filter: &Filter,
    progress: &Arc<Progress>,
) -> Result<Manifest> {
    let begun = Nanos::now();
    let repository = &run.repository;
    // The snapshot's totals include the excluded entries.
    if filter.is_empty() {
        let (files, bytes) = (source.snapshot.files, source.snapshot.bytes);
        progress.files_total.store(files, Ordering::Relaxed);
        progress.bytes_total.store(bytes, Ordering::Relaxed);
        progress.walk_done.store(true, Ordering::Relaxed);
    }
    let top = source.client.stat(&source.path).await?;
    let settings = current_settings(source).await?;
    let cluster = source.client.file().cluster;
    // Nobody removes a backup that is there now before this run has ended. Its packs are looked for after it.
    let previous = repository.newest(cluster, top.inode).await?;
    let previous = previous.map(|(_, manifest)| manifest);
    let Base { blobs, is_whole } = Base::load(run, previous.as_ref()).await?;
    let has_all_xattrs = source.client.user().await?.admin;
    let old_lacks_xattrs =
        has_all_xattrs && previous.as_ref().is_some_and(|old| !old.has_all_xattrs);
    // Only a full walk finds what the previous backup lost, could not read or see, or excluded by other rules.
    let is_reusable = |previous: &Manifest| {
        is_whole
            && !old_lacks_xattrs
            && previous.unreadable().next().is_none()
            && previous.patterns().eq(filter.rules())
    };
    let plan = match &previous {
        Some(previous) if is_reusable(previous) => plan(source, &blobs, previous).await?,
        _ => None,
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
    let previous = previous.map(|previous| previous.root);
    let root = Walk::new(jobs.clone(), filter.clone())
        .run(&source.path, top, previous)
        .await?;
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
        root: settings::with(root, &settings),
        unread: Unread::rules(filter).chain(jobs.unread()).collect(),
        has_all_xattrs,
    };
    // Everything that it names is on stable storage by now.
    run.commit(&manifest).await?;
    Ok(manifest)
}

/// The settings of the directories that are backed up. Not all settings have a history, so these are the current ones.
async fn current_settings(source: &Source) -> Result<Settings> {
    let present = source.client.live();
    match present.settings_below(source.snapshot.dir).await {
        Err(error) if matches!(error.code, Code::AccessDenied | Code::TooBig) => {
            let path = escaped(&source.path);
            tracing::warn!("{path}: quotas, policies and schedules are not backed up: {error}");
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
                            // It is not in this snapshot.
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
