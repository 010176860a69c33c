//! Makes shadows follow their directories.

use super::states::{States, Status, above};
use crate::engine::history;
use crate::engine::txn::Txn;
use crate::engine::usage::{self, UsageChange};
use crate::format::op_error::OpResult;
use crate::format::records::{Flags, InodeRecord};
use crate::format::shard_set::ShardSet;
use crate::format::{hidden, keys};
use crate::namespace::{quota, retired_directories, spanning_trees};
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
        let foreign = ancestry.filter(|(dir, _)| dir.shard() != shard && !hidden::is_hidden(*dir));
        for (dir, mut original) in foreign {
            original.parent = hidden::counterpart(original.parent, shard);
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
    (shadow.links, shadow.parent) == (original.links, original.parent)
        && above(dir, shadow) == above(dir, original)
}

fn agrees(dir: InodeId, shadow: &InodeRecord, original: &InodeRecord) -> bool {
    // A shadow records where its directory was removed from only if entries could be undeleted from that directory.
    let is_detached = original.links == 0 && above(dir, shadow).is_none();
    (is_detached || has_same_parent(dir, shadow, original))
        // The name of a removed directory contains a version of each shard's own.
        && (shadow.links == 0 || hidden::is_kept(shadow.parent) || shadow.name == original.name)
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
        for (from, share) in usage_shares(txn, dir, &shadow)? {
            txn.usage().note(from, share.negated());
        }
        if shadow.parent != dir {
            history::leave(txn, shadow.parent, shadow.linked_at, &mut shadow)?;
        }
        for (to, share) in usage_shares(txn, dir, original)? {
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

/// The usage that a shadow in the state of `record` adds to its parent, and to the directory that it was removed from.
fn usage_shares(
    txn: &Txn<'_>,
    dir: InodeId,
    record: &InodeRecord,
) -> OpResult<Vec<(InodeId, UsageChange)>> {
    let mut shares = Vec::new();
    if record.parent != dir {
        shares.push((record.parent, usage::stored(txn, dir)?.into()));
    }
    if let Some(from) = record.removed_name().and(above(dir, record)) {
        let kept = usage::kept_for(txn, dir)?.cast_signed();
        shares.push((from, UsageChange::removed(kept)));
    }
    Ok(shares)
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
    if shards.is_empty() {
        retired_directories::unlist(txn, dir);
        spanning_trees::set_bytes_elsewhere(txn, dir, None);
        if record.links == 0 && record.removed_names == 0 {
            txn.make_orphan(dir, &mut record);
        }
    }
    txn.put(Family::Inodes, keys::inode(dir), &record);
    Ok(())
}
