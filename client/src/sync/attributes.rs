//! Compares and updates the metadata of entries that both trees have.

use super::SyncAction;
use super::jobs::{Jobs, Outcome};
use super::pairs::Pair;
use super::plan::{Rules, is_rounded};
use super::side::{Node, Side};
use crate::tree::local::{self, Aspect, Saved, Selection};
use crate::tree::preserve::{Change, Metadata, Plan, Refused, Stage, Step, plan};
use crate::tree::xattrs::{is_acl, is_portable};
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Attr;

/// Plans an update. Unless owners are preserved, another group is no reason for one, because the user may be unable to
/// change it.
fn compare(change: &Change, stage: Stage) -> Plan {
    let mut refused = Refused::default();
    if !change.options.user {
        refused.add(&Step::Owner(None, Some(change.wanted.gid)));
    }
    plan(
        &change.wanted,
        &change.present,
        change.options,
        stage,
        &refused,
    )
}

/// Whether an entry without extended attributes needs an update, or a warning about its permissions.
pub fn differs(source: &Attr, target: &Attr, rules: Rules) -> bool {
    let change = Change {
        copy: target.clone(),
        present: Metadata::new(target, Vec::new()),
        wanted: Metadata::new(source, Vec::new()),
        options: rules.options(source, target),
    };
    is_narrowed(&change) || !compare(&change, Stage::Complete).steps.is_empty()
}

/// Whether the permissions differ. Every run reports that, because the one that narrowed them may have been killed.
fn is_narrowed(change: &Change) -> bool {
    (change.wanted.mode ^ change.present.mode) & 0o777 != 0
}

/// Reads the metadata that matters at `stage`.
async fn metadata(side: &Side, node: &Node, stage: Stage) -> Result<Metadata> {
    let xattrs = match stage {
        Stage::Complete => side.xattrs(node, is_portable).await?,
        _ if node.attr.has_acl => side.xattrs(node, is_acl).await?,
        _ => Vec::new(),
    };
    Ok(Metadata::new(&node.attr, xattrs))
}

impl Jobs {
    async fn read(&self, source: &Node, target: &Node, stage: Stage) -> Result<Change> {
        Ok(Change {
            copy: target.attr.clone(),
            wanted: metadata(&self.trees.source, source, stage).await?,
            present: metadata(&self.trees.target, target, stage).await?,
            options: self.rules.options(&source.attr, &target.attr),
        })
    }

    fn saved(&self, source: &Node, change: &Change) -> Saved {
        Saved {
            attr: source.attr.clone(),
            xattrs: change.wanted.xattrs.clone(),
            owners: self.rules.owners,
            acls: self.rules.owners,
        }
    }

    /// Whether this is the root of the cluster, which all users share. It keeps its attributes.
    pub fn is_root(&self, target: &Node) -> bool {
        !self.trees.target.is_local() && target.attr.inode == InodeId::ROOT
    }

    /// Revokes the access that the source does not grant, before a directory gets new entries. Returns whether it may
    /// have changed, in which case its owner can fill it.
    pub async fn restrict(&self, pair: &Pair) -> Result<bool> {
        let (Some(source), Some(target)) = (&pair.source, &pair.target) else {
            return Ok(false);
        };
        if self.options.dry_run || self.is_root(target) {
            return Ok(false);
        }
        let mut change = self.read(source, target, Stage::Updating).await?;
        let is_wider = !compare(&change, Stage::Updating).steps.is_empty();
        match &self.trees.target {
            Side::Cluster(client) if is_wider || pair.is_new => {
                let opened = self.transfer.settler.open(client, &mut change, pair.is_new);
                opened.await.map_err(target.place.named())?;
            }
            Side::Local if is_wider => {
                local::restrict(target.place.local(), &self.saved(source, &change))?;
                // If the directory stays read-only, its entries report that.
                let _ = local::reopen(target.place.local());
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns the update that the target needs. If there is none, warns about the attributes that it does not get.
    pub async fn difference(&self, source: &Node, target: &Node) -> Result<Option<Change>> {
        let change = self.read(source, target, Stage::Complete).await?;
        let Plan {
            steps,
            mut warnings,
            ..
        } = compare(&change, Stage::Complete);
        if !steps.is_empty() {
            return Ok(Some(change));
        }
        warnings.retain(|one| one.aspect != Aspect::Mode || is_narrowed(&change));
        self.transfer.warn(target.place.local(), warnings);
        Ok(None)
    }

    /// Gives the target the attributes of the source. It counts as changed if it then differs from `before`, so
    /// attributes that its file system cannot store are not listed on every run. Neither is the time of a directory.
    pub async fn set_attributes(
        &self,
        source: &Node,
        target: &Node,
        before: &Attr,
        change: Change,
    ) -> Result<Outcome> {
        let side = &self.trees.target;
        let path = target.place.local();
        let Plan {
            steps, mut result, ..
        } = compare(&change, Stage::Complete);
        let mut has_new_xattrs = steps.iter().any(|step| matches!(step, Step::Xattr(..)));
        match side {
            _ if self.options.dry_run => {
                if side.is_local() && is_rounded(&source.attr, before) {
                    result.mtime = Some(before.mtime);
                }
            }
            Side::Cluster(client) => {
                let settled = self.transfer.settler.settle(client, change).await;
                let settled = settled.map_err(target.place.named())?;
                if let Some(error) = settled.denied {
                    return Err(target.place.named()(error));
                }
                self.transfer.report_mismatches(path, settled.mismatches)?;
                result = Metadata::new(&settled.attr, Vec::new());
            }
            Side::Local => {
                let mismatches =
                    local::apply_with(path, &self.saved(source, &change), Selection::Synced)?;
                self.transfer.report_mismatches(path, mismatches)?;
                let after = side.refresh(target).await?;
                has_new_xattrs = has_new_xattrs
                    && side.xattrs(&after, is_portable).await? != change.present.xattrs;
                result = Metadata::new(&after.attr, Vec::new());
            }
        }
        let has_new_time = result.mtime != Some(before.mtime) && !target.is_directory();
        let has_new_access =
            (result.mode, result.uid, result.gid) != (before.mode, before.uid, before.gid);
        Ok(if has_new_xattrs || has_new_time || has_new_access {
            Outcome::Changed(SyncAction::Attributes, 0)
        } else {
            Outcome::Unchanged
        })
    }

    /// The mode of a new directory in the cluster while it is filled.
    pub fn directory_mode(&self, pair: &Pair) -> u16 {
        let initial = |Node { attr, .. }: &Node| {
            let wanted = Metadata::new(attr, Vec::new());
            let options = self.rules.options(attr, attr);
            self.transfer
                .settler
                .initial(pair.place.parent, &wanted, options)
                .0
        };
        pair.source.as_ref().map_or(0, initial) | 0o700
    }
}
