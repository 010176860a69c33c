//! Changes the snapshots or the policy of a shadowed directory, or drops its shadows.

use crate::engine::txn::{Actor, Txn};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::InodeRecord;
use crate::format::shard_set::ShardSet;
use crate::format::step::DirectoryChange;
use crate::namespace::shadows::{self, outdated, require};
use crate::namespace::{quota, retired_directories, undelete};
use crate::ops::history::schedules;
use crate::ops::history::snapshot::{self, has_snapshot};
use crate::ops::history::undelete::set_period;
use quarry_common::Code;
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::SnapshotChange;
use quarry_metaserver_store::Family;

/// Runs this shard's half of a change of a directory that the shards in `shadowed_by` shadow.
pub(crate) fn change(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    (dir, shadowed_by): (InodeId, ShardSet),
    change: &DirectoryChange,
) -> OpResult<()> {
    if dir.shard() != txn.shard() {
        return change_shadow(txn, dir, change);
    }
    let record = txn.find_inode(dir)?.ok_or_else(outdated)?;
    require(record.shadowed_by() == shadowed_by)?;
    match change {
        DirectoryChange::TakeSnapshot(name) => snapshot::take(txn, actor, dir, name).map(drop),
        DirectoryChange::DeleteSnapshot(at) => {
            snapshot::change(txn, actor, dir, *at, &SnapshotChange::Delete).map(drop)
        }
        DirectoryChange::RunSchedule(number, run) => {
            // The shadows follow the plan, so the owner must not decide otherwise.
            require(schedules::run_in_owner(txn, (dir, *number), run)?)?;
            for at in &run.drop {
                require(!has_snapshot(txn, dir, *at)?)?;
            }
            Ok(())
        }
        DirectoryChange::SetUndelete(seconds) => set_period(txn, actor, dir, *seconds).map(drop),
        DirectoryChange::SetQuota(change) => quota::set(txn, actor, dir, *change),
        DirectoryChange::DropShadows => forget_shadows(txn, dir, record),
    }
}

fn change_shadow(txn: &mut Txn<'_>, dir: InodeId, change: &DirectoryChange) -> OpResult<()> {
    shadows::find(txn, dir)?;
    match change {
        DirectoryChange::TakeSnapshot(_) => snapshot::store(txn, dir, b"", None).map(drop),
        DirectoryChange::DeleteSnapshot(at) => erase_if_taken(txn, dir, *at),
        DirectoryChange::RunSchedule(_, run) => {
            snapshot::store(txn, dir, b"", None)?;
            let mut dropped = run.drop.iter();
            dropped.try_for_each(|at| erase_if_taken(txn, dir, *at))
        }
        DirectoryChange::SetUndelete(seconds) => shadows::set_period(txn, dir, *seconds),
        DirectoryChange::SetQuota(change) => shadows::set_quota(txn, dir, *change),
        DirectoryChange::DropShadows => {
            check_nothing_kept(txn, dir)?;
            shadows::delete(txn, dir)
        }
    }
}

/// A snapshot that is older than the shadow has no record in this shard.
fn erase_if_taken(txn: &mut Txn<'_>, dir: InodeId, at: Version) -> OpResult<()> {
    if has_snapshot(txn, dir, at)? { snapshot::erase(txn, dir, at) } else { Ok(()) }
}

/// The owner checks its own removed names too: one of them may be a directory whose shadows count bytes in this one's.
fn forget_shadows(txn: &mut Txn<'_>, dir: InodeId, mut record: InodeRecord) -> OpResult<()> {
    require(record.links == 0 && !record.shadowed_by().is_empty())?;
    check_nothing_kept(txn, dir)?;
    retired_directories::unlist(txn, dir);
    record.set_shadowed_by(ShardSet::EMPTY);
    if record.removed_names == 0 {
        txn.make_orphan(dir, &mut record);
    }
    txn.put(Family::Inodes, keys::inode(dir), &record);
    Ok(())
}

pub(super) fn check_nothing_kept(txn: &Txn<'_>, dir: InodeId) -> OpResult<()> {
    if undelete::until_empty(txn, dir)?.is_none() {
        return Ok(());
    }
    let text = format!(
        "entries that were deleted from directory {dir} can still be restored from shard {}",
        txn.shard()
    );
    Err(OpError::refused(Code::NotEmpty, text))
}
