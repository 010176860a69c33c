//! Brings one entry of the target up to date. Jobs run concurrently, and in a dry run they only read.

use super::contents::{LongFiles, are_equal};
use super::pairs::{Pair, Trees};
use super::plan::{self, Direction, Plan, Rules};
use super::side::{Node, Place, Side};
use super::{SyncAction, SyncOptions};
use crate::client::namespace::dir::Detail;
use crate::client::namespace::shown;
use crate::file::progress::Progress;
use crate::tree::resume::{REPEATED_LEN_MAX, local_part};
use crate::tree::{
    Copied, Transfer, TransferEvent, copy_entry, download_entry, local, local_error, upload_entry,
};
use quarry_common::error::{Code, Error, Result};
use quarry_common::wire::meta::FileKind;
use std::collections::HashSet;
use std::sync::Arc;

/// Work on one pair.
pub enum Job {
    /// Updates an entry that is not a directory.
    Update(Plan),
    /// Makes the entry a hard link to the target's entry at `first`.
    Link {
        first: Place,
        first_was_copied: bool,
    },
    /// Deletes a file or an emptied directory.
    Delete,
    /// Sets the attributes of a directory whose contents are complete. `is_stale` is set if they may have changed since
    /// it was listed.
    FinishDirectory { is_stale: bool },
}

/// The result of a job.
pub enum Outcome {
    Unchanged,
    /// With the number of bytes copied.
    Changed(SyncAction, u64),
    Skipped(String),
}

/// The state that all jobs of a sync share.
pub struct Jobs {
    pub trees: Trees,
    pub options: SyncOptions,
    pub transfer: Arc<Transfer>,
    pub rules: Rules,
    long_files: LongFiles,
}

impl Jobs {
    /// Creates the shared state.
    pub fn new(trees: Trees, options: SyncOptions, transfer: Arc<Transfer>) -> Jobs {
        Jobs {
            rules: Rules {
                checksum: options.checksum,
                direction: match (&trees.source, &trees.target) {
                    (Side::Local, _) => Direction::Upload,
                    (_, Side::Local) => Direction::Download,
                    _ => Direction::Clusters,
                },
                owners: transfer.options.owners,
                copies_are_free: matches!((&trees.source, &trees.target), (Side::Cluster(one), Side::Cluster(other)) if one.has_cluster_of(other)),
            },
            long_files: LongFiles::new(transfer.rate_limit()),
            trees,
            options,
            transfer,
        }
    }

    /// Runs one job.
    pub async fn run(&self, job: Job, pair: &Pair) -> Result<Outcome> {
        match (job, &pair.source, &pair.target) {
            (Job::Update(plan), Some(source), _) => self.update(source, pair, plan).await,
            (
                Job::Link {
                    first,
                    first_was_copied,
                },
                Some(source),
                _,
            ) => self.link(source, pair, &first, first_was_copied).await,
            (Job::Delete, None, Some(target)) => {
                if !self.options.dry_run {
                    self.trees.target.remove(target).await?;
                }
                Ok(Outcome::Changed(SyncAction::Delete, 0))
            }
            (Job::FinishDirectory { is_stale }, _, Some(target)) => {
                self.finish_directory(pair, target, is_stale).await
            }
            _ => Err(Error::bug("a sync job does not fit its entry")),
        }
    }

    /// Whether the target is in a cluster that has lost data, so that a file may need a new copy although it looks unchanged.
    pub async fn target_has_losses(&self) -> bool {
        match &self.trees.target {
            Side::Cluster(client) => !self.transfer.known_loss(client).await.is_empty(),
            _ => false,
        }
    }

    async fn is_lost(&self, target: &Node) -> Result<bool> {
        let Side::Cluster(client) = &self.trees.target else {
            return Ok(false);
        };
        let known = self.transfer.known_loss(client).await;
        (known.affects(client, &target.attr, &target.place.path)).await
    }

    async fn update(&self, source: &Node, pair: &Pair, plan: Plan) -> Result<Outcome> {
        let Some(target) = pair.target.as_ref().filter(|_| plan != Plan::Copy) else {
            return self.copy(source, pair).await;
        };
        if Box::pin(self.is_lost(target)).await.unwrap_or(false) {
            return self.copy(source, pair).await;
        }
        if plan == Plan::Keep {
            return Ok(Outcome::Unchanged);
        }
        if plan == Plan::CompareContents {
            let slot = self.long_files.admit(source.attr.size).await;
            let compared =
                Box::pin(are_equal(&self.trees, source, target, Some(&self.transfer))).await;
            drop(slot);
            // An unreadable target is replaced. If the source is unreadable, the copy reports it.
            if !compared.unwrap_or(false) {
                return self.copy(source, pair).await;
            }
        }
        let change = match Box::pin(self.difference(source, target)).await {
            Ok(Some(change)) => change,
            Ok(None) => return Ok(Outcome::Unchanged),
            Err(_) => return self.copy(source, pair).await,
        };
        // Changing the file in place would also change names that are not links to it in the source.
        if target.attr.links > source.attr.links.max(1) {
            return self.copy(source, pair).await;
        }
        match self
            .set_attributes(source, target, &target.attr, change)
            .await
        {
            // The file belongs to another user, but its directory may allow replacing it.
            Err(error) if self.is_denied(&error) => self.copy(source, pair).await,
            outcome => outcome,
        }
    }

    async fn copy(&self, source: &Node, pair: &Pair) -> Result<Outcome> {
        let action = match pair.target {
            Some(_) => SyncAction::Replace,
            None => SyncAction::Create,
        };
        let attr = &source.attr;
        let place = &pair.place;
        let transfer = &self.transfer;
        let len = if attr.kind == FileKind::File { attr.size } else { 0 };
        if self.options.dry_run {
            return Ok(Outcome::Changed(action, len));
        }
        Progress::add(&transfer.progress().files_total, 1);
        Progress::add(&transfer.progress().bytes_total, len);
        let _slot = self.long_files.admit(len).await;
        if let Some(target) = &pair.target {
            // A file is replaced atomically. A download does not replace entries of other types.
            let is_in_the_way = self.trees.target.is_local()
                && ![FileKind::File, attr.kind].contains(&target.attr.kind);
            if is_in_the_way || target.is_directory() {
                self.trees.target.remove(target).await?;
            }
        }
        let from = &source.place;
        let copied = match (&self.trees.source, &self.trees.target) {
            (Side::Local, _) => {
                let meta = from.local().symlink_metadata();
                let meta = meta.map_err(|error| local_error(from.local(), "read", error))?;
                if local::kind_of(&meta).0 != attr.kind {
                    return Err(Error::new(
                        Code::Busy,
                        "changed its type during the sync: run it again",
                    ));
                }
                let client = &self.trees.client;
                Box::pin(upload_entry(
                    client,
                    from.local(),
                    &meta,
                    place.parent,
                    &place.name,
                    transfer,
                ))
                .await?
            }
            (Side::Cluster(client), Side::Local) => {
                Box::pin(download_entry(
                    client,
                    &from.path,
                    from.parent,
                    (attr, source.content.as_deref()),
                    place.local(),
                    transfer,
                ))
                .await?
            }
            (Side::Cluster(client), Side::Cluster(writer)) => {
                let reader = if client.has_cluster_of(writer) {
                    writer.with_view_of(client)
                } else {
                    client.clone()
                };
                Box::pin(copy_entry(
                    (&reader, writer),
                    &from.path,
                    attr,
                    &place.path,
                    place.parent,
                    &place.name,
                    transfer,
                ))
                .await?;
                Copied::File(len)
            }
        };
        Ok(match copied {
            Copied::File(len) => Outcome::Changed(action, len),
            Copied::Link => Outcome::Changed(action, 0),
            Copied::Skipped(why) => Outcome::Skipped(why),
        })
    }

    async fn link(
        &self,
        source: &Node,
        pair: &Pair,
        first: &Place,
        first_was_copied: bool,
    ) -> Result<Outcome> {
        let linked = Ok(Outcome::Changed(SyncAction::Link, 0));
        if self.options.dry_run && first_was_copied {
            return linked;
        }
        let side = &self.trees.target;
        let target = pair.target.as_ref();
        let first = side.stat(first).await?;
        if target.is_some_and(|target| target.id() == first.id()) {
            return Ok(Outcome::Unchanged);
        }
        if self.options.dry_run {
            return linked;
        }
        if let Some(directory) = target.filter(|target| target.is_directory()) {
            side.remove(directory).await?;
        }
        if side.link(&first, &pair.place, &self.transfer).await? {
            return linked;
        }
        self.transfer
            .warn(pair.place.local(), vec![local::Mismatch::hard_link()]);
        let plan = target.map_or(Plan::Copy, |target| {
            plan::plan(&source.attr, &target.attr, self.rules)
        });
        self.update(source, pair, plan).await
    }

    async fn finish_directory(
        &self,
        pair: &Pair,
        listed: &Node,
        is_stale: bool,
    ) -> Result<Outcome> {
        let side = &self.trees.target;
        let is_root = self.is_root(listed);
        self.transfer.settler.close(listed.attr.inode);
        let target = if is_stale { side.refresh(listed).await? } else { listed.clone() };
        let Some(source) = pair.source.as_ref().filter(|_| !is_root) else {
            if target.attr.mode != listed.attr.mode {
                side.set_mode(&target, listed.attr.mode).await?;
            }
            return Ok(Outcome::Unchanged);
        };
        let Some(change) = Box::pin(self.difference(source, &target)).await? else {
            // It may have been narrowed before it was filled.
            let access = |node: &Node| (node.attr.mode, node.attr.uid);
            return Ok(if pair.is_new || access(&target) == access(listed) {
                Outcome::Unchanged
            } else {
                Outcome::Changed(SyncAction::Attributes, 0)
            });
        };
        match self
            .set_attributes(source, &target, &listed.attr, change)
            .await
        {
            Err(error) if self.is_denied(&error) && !pair.is_new => {
                let text = "belongs to another user, so it keeps its mode and modification time";
                self.transfer
                    .notify(TransferEvent::Warning(pair.place.local(), text));
                Ok(Outcome::Unchanged)
            }
            Ok(_) if pair.is_new => Ok(Outcome::Unchanged),
            outcome => outcome,
        }
    }

    /// Removes the temporary files in a local directory, except for the parts that its `entries` may resume.
    pub fn tidy(&self, directory: &Pair, entries: &[Pair]) -> std::io::Result<()> {
        let may_resume = |pair: &&Pair| {
            let both = pair.source.as_ref().zip(pair.target.as_ref());
            let plan =
                both.map(|(source, target)| plan::plan(&source.attr, &target.attr, self.rules));
            pair.data_len() > REPEATED_LEN_MAX
                && matches!(plan, None | Some(Plan::Copy | Plan::CompareContents))
        };
        let wanted = entries.iter().filter(may_resume);
        let wanted: HashSet<_> = wanted
            .map(|pair| local_part::path_for(pair.place.local()))
            .collect();
        local::temporary::remove_if(directory.place.local(), |path| !wanted.contains(path))
    }

    /// Fails unless the directory that a file is to replace is empty.
    pub async fn require_empty(&self, directory: &Node) -> Result<()> {
        let entries = self.trees.target.list(directory, Detail::Attrs).await?;
        if entries.is_empty() {
            return Ok(());
        }
        let text = format!(
            "{}: is a directory that is not empty: use --delete to replace it and its contents",
            shown(&directory.place.path)
        );
        Err(Error::new(Code::NotEmpty, text))
    }

    /// Whether the cluster refused a change. A local target reports such refusals as mismatches instead.
    fn is_denied(&self, error: &Error) -> bool {
        !self.trees.target.is_local()
            && matches!(error.code, Code::AccessDenied | Code::NotPermitted)
    }
}
