//! Deletes the snapshots of which a shard's part is missing. They would show a tree that never existed.

use super::states::States;
use crate::engine::history::is_held;
use crate::format::history_records::{HistoryRecord, SnapshotRecord};
use crate::format::keys;
use crate::format::records::{DentryRecord, Record};
use crate::format::shard_set::ShardSet;
use crate::ops::history::snapshot;
use quarry_common::Result;
use quarry_common::ids::{InodeId, ShardId, Version};
use quarry_common::wire::meta::fsck::{Reconciliation, RepairKind};
use quarry_metaserver_store::Family;
use std::collections::{BTreeMap, BTreeSet};

type Snapshot = (InodeId, Version);

/// Deletes each snapshot that its directory's shard lacks, or that has an entry for an inode of a shard that lacks it.
pub(super) fn delete_partial(states: &mut States<'_>, report: &mut Reconciliation) -> Result<()> {
    let mut recorded: BTreeMap<Snapshot, ShardSet> = BTreeMap::new();
    for shard in states.started() {
        states.each(shard, Family::Snapshots, &[], |key, _: SnapshotRecord| {
            let shards = recorded.entry(keys::parse_snapshot(key)?).or_default();
            *shards = shards.with(shard);
            Ok(())
        })?;
    }
    let mut partial = BTreeSet::new();
    let mut suspects = Vec::new();
    for (&(dir, at), &shards) in &recorded {
        match states.inode(dir)?.filter(|_| shards.contains(dir.shard())) {
            Some(record) if shards.union(record.shadowed_by()) == shards => {}
            // A shadow that is younger than the snapshot has no record of it either.
            Some(_) => suspects.push(((dir, at), shards)),
            None => partial.extend([(dir, at)]),
        }
    }
    for shard in states.started() {
        let mut here = suspects.clone();
        here.retain(|(_, shards)| shards.contains(shard));
        if !here.is_empty() {
            find_partial(states, shard, &here, &mut partial)?;
        }
    }
    for (dir, at) in partial {
        let key = keys::snapshot(dir, at);
        let own: Option<SnapshotRecord> = states.get(dir.shard(), Family::Snapshots, &key)?;
        // Only the directory's own shard stores the name.
        let name = own.map_or_else(|| format!("(version {at})").into_bytes(), |own| own.name);
        let mut path = Vec::new();
        for shard in recorded[&(dir, at)].iter() {
            if path.is_empty() || shard == dir.shard() {
                path = states.path(shard, dir, &[&b".snapshot/"[..], &name].concat())?;
            }
            states.edit(shard, |txn| snapshot::erase(txn, dir, at))?;
        }
        report.add(RepairKind::SnapshotDeleted, path, None);
    }
    Ok(())
}

/// Adds those `suspects` to `partial` in which a directory of `shard` has an entry that leads out of the shards that
/// record them.
fn find_partial(
    states: &States<'_>,
    shard: ShardId,
    suspects: &[(Snapshot, ShardSet)],
    partial: &mut BTreeSet<Snapshot>,
) -> Result<()> {
    let mut examine = |key: &[u8], dentry: DentryRecord, until: Version| -> Result<()> {
        if dentry.inode.shard() == shard {
            return Ok(());
        }
        let (parent, _) = keys::parse_dentry(key)?;
        for &(snapshot, shards) in suspects {
            if !shards.contains(dentry.inode.shard())
                && (dentry.modified_at..until).contains(&snapshot.1)
                && !partial.contains(&snapshot)
                && is_held(states.of(shard), snapshot, parent, &mut 0)?
            {
                partial.insert(snapshot);
            }
        }
        Ok(())
    };
    states.each(shard, Family::Dentries, &[], |key, dentry| {
        examine(key, dentry, Version(u64::MAX))
    })?;
    let prefix = keys::history_of(Family::Dentries, &[]).unwrap_or_default();
    states.each(
        shard,
        Family::History,
        &prefix,
        |key, old: HistoryRecord| {
            let (_, key, until) = keys::parse_history(key)?;
            match old.value {
                Some(value) => examine(key, DentryRecord::from_bytes(&value)?, until),
                None => Ok(()),
            }
        },
    )
}
