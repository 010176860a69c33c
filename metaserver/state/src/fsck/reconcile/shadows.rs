//! Makes shadows follow their directories.

use super::states::{States, Status, above};
use crate::engine::history;
use crate::engine::txn::Txn;
use crate::engine::usage::{self, UsageChange};
use crate::format::keys;
use crate::format::op_error::OpResult;
use crate::format::records::{Flags, InodeRecord};
use crate::format::shard_set::ShardSet;
use crate::namespace::{quota, retired_directories};
use quarry_common::Result;
use quarry_common::ids::{Gid, InodeId, ShardId, Uid, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::quota::Quota;
use quarry_metaserver_store::Family;
use std::collections::BTreeMap;

/// For each directory that has a shadow or lists one, the shards that do have one.
#[derive(Default)]
pub(super) struct Shadows(BTreeMap<InodeId, ShardSet>);

impl Shadows {
    /// Notes a directory, and shards that have a shadow of it.
    pub fn note(&mut self, dir: InodeId, shards: ShardSet) {
        let known = self.0.entry(dir).or_default();
        *known = known.union(shards);
    }

    /// Gives a shard correct shadows of a directory and its ancestors. Working from the top down never forms a cycle.
    pub fn align(&mut self, states: &mut States<'_>, shard: ShardId, dir: InodeId) -> Result<()> {
        let ancestry = states.ancestry(dir)?.into_iter().rev();
        for (dir, original) in ancestry.filter(|(dir, _)| dir.shard() != shard) {
            let shadow: Option<InodeRecord> =
                states.get(shard, Family::Inodes, &keys::inode(dir))?;
            if !shadow.is_some_and(|shadow| agrees(dir, &shadow, &original)) {
                states.edit(shard, |txn| follow(txn, dir, &original))?;
                self.note(dir, ShardSet::of(shard));
            }
        }
        Ok(())
    }

    /// Corrects all shadows and their directories' lists. The inodes must already form a tree.
    pub fn repair(mut self, states: &mut States<'_>) -> Result<()> {
        let mut gone = Vec::new();
        for (dir, shards) in self.0.clone() {
            if states.status(dir)? == Status::Gone {
                gone.extend(shards.iter().map(|shard| (shard, dir)));
                self.0.insert(dir, ShardSet::EMPTY);
                continue;
            }
            for shard in shards.iter() {
                self.align(states, shard, dir)?;
            }
        }
        // Only now has everything moved out of these.
        for (shard, dir) in gone {
            states.edit(shard, |txn| delete(txn, dir))?;
        }
        for (dir, shards) in self.0 {
            if states
                .inode(dir)?
                .is_some_and(|record| record.shadowed_by() != shards)
            {
                states.edit(dir.shard(), |txn| set_shadowed_by(txn, dir, shards))?;
            }
        }
        Ok(())
    }
}

fn has_same_parent(dir: InodeId, shadow: &InodeRecord, original: &InodeRecord) -> bool {
    shadow.links == original.links && above(dir, shadow) == above(dir, original)
}

fn agrees(dir: InodeId, shadow: &InodeRecord, original: &InodeRecord) -> bool {
    // A shadow records where its directory was removed from only if entries could be undeleted from that directory.
    let is_detached = original.links == 0 && above(dir, shadow).is_none();
    (is_detached || has_same_parent(dir, shadow, original))
        // The name of a removed directory contains a version of each shard's own.
        && (shadow.links == 0 || shadow.name == original.name)
        && shadow.undelete == original.undelete
        && shadow.quota() == original.quota()
}

/// Creates or updates the shadow of a directory whose parent this shard holds.
fn follow(txn: &mut Txn<'_>, dir: InodeId, original: &InodeRecord) -> OpResult<()> {
    let mut shadow = txn.find_ancestor(dir)?.unwrap_or_else(|| {
        let mut new =
            InodeRecord::new(FileKind::Directory, 0, Uid(0), Gid(0), Version(0), Nanos(0));
        new.flags.set(Flags::SHADOW, true);
        new.parent = dir;
        new
    });
    if !has_same_parent(dir, &shadow, original) {
        if let Some(from) = above(dir, &shadow) {
            let share = usage_share(txn, dir, &shadow)?;
            txn.usage().note(from, share.negated());
            if shadow.links > 0 {
                history::leave(txn, from, shadow.linked_at, &mut shadow)?;
            }
        }
        if let Some(to) = above(dir, original) {
            let share = usage_share(txn, dir, original)?;
            txn.usage().note(to, share);
        }
        shadow.linked_at = txn.version();
    }
    (shadow.links, shadow.parent) = (original.links, original.parent);
    shadow.name.clone_from(&original.name);
    shadow.undelete = original.undelete;
    quota::store(txn, dir, &mut shadow, original.quota());
    txn.put(Family::Inodes, keys::inode(dir), &shadow);
    Ok(())
}

/// The usage that a shadow in the state of `record` adds to the directory above it.
fn usage_share(txn: &Txn<'_>, dir: InodeId, record: &InodeRecord) -> OpResult<UsageChange> {
    Ok(match record.links {
        0 => UsageChange::removed(usage::kept_for(txn, dir)?.cast_signed()),
        _ => usage::stored(txn, dir)?.into(),
    })
}

fn delete(txn: &mut Txn<'_>, dir: InodeId) -> OpResult<()> {
    let mut shadow = txn.referred_ancestor(dir)?;
    quota::store(txn, dir, &mut shadow, Quota::NONE);
    txn.delete(Family::Usage, keys::inode(dir));
    txn.delete(Family::Inodes, keys::inode(dir));
    Ok(())
}

fn set_shadowed_by(txn: &mut Txn<'_>, dir: InodeId, shards: ShardSet) -> OpResult<()> {
    let mut record = txn.referred_inode(dir)?;
    record.set_shadowed_by(shards);
    if shards.is_empty() && record.links == 0 {
        retired_directories::unlist(txn, dir);
        if record.removed_names == 0 {
            txn.make_orphan(dir, &mut record);
        }
    }
    txn.put(Family::Inodes, keys::inode(dir), &record);
    Ok(())
}
