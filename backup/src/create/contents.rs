//! Stores the contents of a snapshot, and decides how much of the earlier backups is reused without reading it.

use super::incremental::{Plan, PlanQuery, Planner};
use super::jobs::{Found, Jobs};
use super::source::Source;
use super::walk::Walk;
use crate::format::entry::Entry;
use crate::format::manifest::{Manifest, Unread};
use crate::repository::blobs::Blobs;
use crate::repository::damage::record_failed_reads;
use crate::repository::is_unreadable;
use crate::repository::lookup::base::Base;
use crate::repository::run::Run;
use crate::repository::series::Backup;
use crate::repository::writer::Writer;
use quarry_client::Progress;
use quarry_common::error::{Code, Result};
use quarry_common::filter::Filter;
use quarry_common::limits::PAGE_ENTRIES_MAX;
use quarry_common::wire::meta::Attr;
use std::sync::Arc;

/// The directory that a run backs up.
pub struct Contents<'a> {
    pub run: &'a Run,
    pub source: &'a Source,
    pub filter: &'a Filter,
    /// The backups to take versions from, the best first.
    pub earlier: &'a [Backup],
    /// The attributes of the directory.
    pub top: &'a Attr,
    /// Whether the caller sees `trusted.` extended attributes.
    pub has_all_xattrs: bool,
    pub progress: &'a Arc<Progress>,
}

/// A directory whose blobs are durable.
pub struct Stored {
    pub root: Entry,
    /// The bytes of the new packs.
    pub added: u64,
    pub unread: Vec<Unread>,
    /// Whether the repository showed no sign of lost data at the start.
    pub is_repository_whole: bool,
    /// Whether reading an earlier backup has revealed damage that was not known.
    pub has_found_damage: bool,
}

impl Contents<'_> {
    /// Walks the snapshot. Without `trusts_base`, no directory of an earlier backup is reused unchecked.
    ///
    /// # Errors
    /// Store and cluster errors.
    pub async fn store(&self, trusts_base: bool) -> Result<Stored> {
        let Contents {
            run,
            source,
            filter,
            earlier,
            top,
            ..
        } = *self;
        let previous = earlier.first().map(|(_, manifest)| manifest);
        let Base { blobs, is_whole } = Base::load(run, previous).await?;
        let is_whole = is_whole && trusts_base;
        let old_lacks_xattrs =
            self.has_all_xattrs && earlier.iter().any(|(_, old)| !old.has_all_xattrs);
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
        let writer = Arc::new(Writer::new(run.repository.clone(), blobs.index()));
        let jobs = Arc::new(Jobs::new(
            source.client.clone(),
            writer.clone(),
            blobs,
            plan,
            old_lacks_xattrs,
            self.progress.clone(),
        ));
        let others = &earlier[usize::from(previous.is_some())..];
        let found = Found {
            name: Vec::new(),
            attr: top.clone(),
            old: previous.map(|previous| previous.root.clone()),
            is_in_place: true,
            namesakes: others.iter().map(|(_, one)| one.root.clone()).collect(),
        };
        let root = Walk::new(jobs.clone(), filter.clone())
            .run(&source.path, found)
            .await?;
        let added = writer.finish(&run.id).await?;
        record_failed_reads(jobs.blobs()).await?;
        let failed = jobs.blobs().failed_reads();
        Ok(Stored {
            root,
            added,
            unread: jobs.unread(),
            is_repository_whole: is_whole,
            has_found_damage: !failed.packs.is_empty() || is_whole && !failed.lost.is_empty(),
        })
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
