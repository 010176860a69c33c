//! Takes, changes and deletes snapshots of directories.

use crate::engine::audit::{Target, Value};
pub(crate) use crate::engine::history::erase;
use crate::engine::history::{self, Table};
use crate::engine::txn::{Actor, Txn};
use crate::engine::usage::parent_of;
use crate::format::history_records::SnapshotRecord;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{InodeRecord, UsageRecord};
use crate::format::refusal::{Name, OwnerAction, Refusal, Subject};
use crate::namespace::access::require_owner;
use crate::namespace::names::check_name;
use crate::namespace::{cursors, subtrees};
use quarry_common::ids::{InodeId, Version};
use quarry_common::limits::{
    SNAPSHOT_HOLDS_MAX, SNAPSHOT_LOCK_DAYS_MAX, SNAPSHOTS_PER_DIRECTORY_MAX,
};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::cursor::CursorName;
use quarry_common::wire::meta::{OpReply, SnapshotChange};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::Family;

/// Takes a snapshot. It is only a directory and a version, so its cost is independent of the size of the tree.
pub fn take(txn: &mut Txn<'_>, actor: &Actor<'_>, dir: InodeId, name: &[u8]) -> OpResult<OpReply> {
    if let Some((cursor, name)) = CursorName::from_request(name)
        && txn.level() >= FeatureLevel::V5
    {
        check_name(name).map_err(OpError::Refused)?;
        let record = txn.directory(dir)?;
        check_is_live(txn, dir, &record)?;
        let others = all(txn, dir)?;
        cursors::admit(txn, actor, (dir, &record), &cursor, &others)?;
        check_free(&record, &others, name).map_err(OpError::Refused)?;
        let snapshot = store(txn, dir, name, None)?;
        return Ok(OpReply::Snapshot(snapshot.told(dir, txn.version())));
    }
    check_ordinary_name(txn, name).map_err(OpError::Refused)?;
    let record = txn.directory(dir)?;
    let caller = subtrees::effective(txn, actor.caller, dir)?;
    require_owner(&caller, &record, OwnerAction::TakeSnapshot).map_err(OpError::Refused)?;
    let others = check_may_have_more(txn, dir, &record)?;
    check_free(&record, &others, name).map_err(OpError::Refused)?;
    let snapshot = put(txn, dir, name, None)?;
    Ok(OpReply::Snapshot(snapshot.told(dir, txn.version())))
}

fn check_ordinary_name(txn: &Txn<'_>, name: &[u8]) -> Result<()> {
    if cursors::of(txn, name).is_some() {
        let text = "names of this form are reserved for the cursors of 'quarry watch'";
        return Err(Error::new(Code::Invalid, text));
    }
    check_name(name)
}

fn check_is_live(txn: &Txn<'_>, dir: InodeId, record: &InodeRecord) -> OpResult<()> {
    if !is_below(txn, dir, InodeId::ROOT)? {
        let dir = Subject::of(record);
        return Err(Refusal::SnapshotOfRemoved { dir }.into());
    }
    Ok(())
}

/// Like [`take`], for a schedule. A name that is taken gets a numeric suffix.
pub fn take_scheduled(
    txn: &mut Txn<'_>,
    dir: InodeId,
    name: &[u8],
    schedule: Version,
) -> OpResult<()> {
    let record = txn.directory(dir)?;
    let others = check_may_have_more(txn, dir, &record)?;
    let is_taken = |name: &Vec<u8>| others.iter().any(|(_, other)| other.name == *name);
    let numbered = (2..).map(|number| [name, format!("-{number}").as_bytes()].concat());
    let mut names = std::iter::once(name.to_vec()).chain(numbered);
    let name = names.find(|name| !is_taken(name)).unwrap_or_default();
    put(txn, dir, &name, Some(schedule)).map(drop)
}

/// Checks that a directory may have another snapshot, and returns the existing ones.
fn check_may_have_more(
    txn: &Txn<'_>,
    dir: InodeId,
    record: &InodeRecord,
) -> OpResult<Vec<(Version, SnapshotRecord)>> {
    check_is_live(txn, dir, record)?;
    let mut others = all(txn, dir)?;
    others.retain(|(_, other)| cursors::of(txn, &other.name).is_none());
    if others.len() >= SNAPSHOTS_PER_DIRECTORY_MAX {
        let dir = Subject::of(record);
        let count = others.len();
        return Err(Refusal::TooManySnapshots { dir, count }.into());
    }
    Ok(others)
}

fn put(
    txn: &mut Txn<'_>,
    dir: InodeId,
    name: &[u8],
    schedule: Option<Version>,
) -> OpResult<SnapshotRecord> {
    let snapshot = store(txn, dir, name, schedule)?;
    let fields = [("snapshot", Value::Text(name))];
    txn.audit("snapshot_create", Target::Directory(dir), &fields);
    Ok(snapshot)
}

/// Writes the record of a new snapshot of a directory or shadow, with the usage of this shard's inodes.
pub(crate) fn store(
    txn: &mut Txn<'_>,
    dir: InodeId,
    name: &[u8],
    schedule: Option<Version>,
) -> OpResult<SnapshotRecord> {
    let usage: Option<UsageRecord> = txn.get(Family::Usage, &keys::inode(dir))?;
    let snapshot = SnapshotRecord {
        name: name.to_vec(),
        usage: usage.unwrap_or_default(),
        holds: Vec::new(),
        locked_until: Nanos(0),
        schedule,
    };
    txn.put(
        Family::Snapshots,
        keys::snapshot(dir, txn.version()),
        &snapshot,
    );
    txn.handle_snapshot(dir, txn.version(), true)?;
    Ok(snapshot)
}

fn all(txn: &Txn<'_>, dir: InodeId) -> OpResult<Vec<(Version, SnapshotRecord)>> {
    history::list(txn.state(), dir, Version(0), usize::MAX).map_err(OpError::Broken)
}

fn check_free(
    record: &InodeRecord,
    others: &[(Version, SnapshotRecord)],
    name: &[u8],
) -> Result<()> {
    if !others.iter().any(|(_, other)| other.name == name) {
        return Ok(());
    }
    let dir = Subject::of(record);
    let name = Name::of(name);
    Err(Refusal::SnapshotExists { dir, name }.into())
}

/// Changes or deletes a snapshot for the directory's owner. The owner of a cursor may delete its snapshots too.
pub fn change(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    dir: InodeId,
    at: Version,
    change: &SnapshotChange,
) -> OpResult<OpReply> {
    let record = txn.directory(dir)?;
    let caller = subtrees::effective(txn, actor.caller, dir)?;
    let key = keys::snapshot(dir, at);
    let found = txn.get::<SnapshotRecord>(Family::Snapshots, &key)?;
    let cursor = found
        .as_ref()
        .and_then(|found| cursors::of(txn, &found.name));
    if cursor
        .as_ref()
        .is_none_or(|cursor| cursor.uid != caller.uid)
    {
        require_owner(&caller, &record, OwnerAction::ChangeSnapshot).map_err(OpError::Refused)?;
    }
    let Some(mut snapshot) = found else {
        let dir = Subject::of(&record);
        return Err(Refusal::SnapshotMissing { dir }.into());
    };
    if let Some(cursor) = cursor {
        if *change != SnapshotChange::Delete {
            let text = "the snapshot of a watcher's cursor can only be deleted";
            return Err(OpError::refused(Code::NotPermitted, text));
        }
        return cursors::delete(txn, actor, (dir, at), &cursor).map(|()| OpReply::Nothing);
    }
    let old_name = snapshot.name.clone();
    let (op, field) = match change {
        SnapshotChange::Rename(name) => {
            check_ordinary_name(txn, name).map_err(OpError::Refused)?;
            if *name != snapshot.name {
                check_free(&record, &all(txn, dir)?, name).map_err(OpError::Refused)?;
                // A renamed snapshot is exempt from retention.
                snapshot
                    .schedule
                    .take_if(|_| txn.level() >= FeatureLevel::V5);
            }
            snapshot.name = name.clone();
            ("snapshot_rename", ("name", Value::Text(name)))
        }
        SnapshotChange::Hold(label) => {
            if !snapshot.holds.contains(label) {
                hold(&mut snapshot, label).map_err(OpError::Refused)?;
            }
            ("snapshot_hold", ("name", Value::Text(label.as_bytes())))
        }
        SnapshotChange::LetGo(label) => {
            if !snapshot.holds.contains(label) {
                let name = Name::of(&snapshot.name);
                let hold = label.clone();
                return Err(Refusal::HoldMissing { name, hold }.into());
            }
            snapshot.holds.retain(|known| known != label);
            ("snapshot_release", ("name", Value::Text(label.as_bytes())))
        }
        SnapshotChange::LockUntil(until) => {
            if *until < snapshot.locked_until {
                let name = Name::of(&snapshot.name);
                return Err(Refusal::SnapshotLockShortened { name }.into());
            }
            if !subtrees::has_all_rights(txn, actor.caller, dir)? {
                check_may_lock(txn, *until).map_err(OpError::Refused)?;
            }
            snapshot.locked_until = *until;
            ("snapshot_lock", ("until", Value::Time(*until)))
        }
        SnapshotChange::Delete => {
            check_may_go(txn, &snapshot).map_err(OpError::Refused)?;
            delete(txn, dir, at, &old_name)?;
            return Ok(OpReply::Nothing);
        }
    };
    txn.put(Family::Snapshots, key, &snapshot);
    let fields = [("snapshot", Value::Text(&old_name)), field];
    txn.audit(op, Target::Directory(dir), &fields);
    Ok(OpReply::Nothing)
}

fn hold(snapshot: &mut SnapshotRecord, label: &str) -> Result<()> {
    if label.is_empty() || label.len() > usize::from(u8::MAX) {
        return Err(Refusal::InvalidHoldName.into());
    }
    if snapshot.holds.len() >= SNAPSHOT_HOLDS_MAX {
        let name = Name::of(&snapshot.name);
        return Err(Refusal::TooManyHolds { name }.into());
    }
    snapshot.holds.push(label.to_owned());
    Ok(())
}

/// Limits the duration of an ordinary user's lock.
fn check_may_lock(txn: &Txn<'_>, until: Nanos) -> Result<()> {
    // Whole days: a client's clock may be a little ahead.
    let days = until.0.saturating_sub(txn.time().0) / 86_400_000_000_000;
    if days <= SNAPSHOT_LOCK_DAYS_MAX as i64 {
        return Ok(());
    }
    Err(Refusal::SnapshotLockTooLong.into())
}

/// Fails with `Busy` for a held snapshot, and with `NotPermitted` for a locked one.
fn check_may_go(txn: &Txn<'_>, snapshot: &SnapshotRecord) -> Result<()> {
    let name = Name::of(&snapshot.name);
    if let Some(label) = snapshot.holds.first() {
        let hold = label.clone();
        return Err(Refusal::SnapshotHeld { name, hold }.into());
    }
    if snapshot.locked_until > txn.time() {
        let seconds = (snapshot.locked_until.0 - txn.time().0) / 1_000_000_000 + 1;
        return Err(Refusal::SnapshotLocked { name, seconds }.into());
    }
    Ok(())
}

/// Deletes a snapshot that has expired, unless it is held or locked, or has just been renamed.
pub fn drop_scheduled(
    txn: &mut Txn<'_>,
    (dir, at): (InodeId, Version),
    old: &SnapshotRecord,
) -> OpResult<()> {
    match check_may_go(txn, old) {
        Ok(()) if old.schedule.is_some() || txn.level() < FeatureLevel::V5 => {
            delete(txn, dir, at, &old.name)
        }
        _ => Ok(()),
    }
}

fn delete(txn: &mut Txn<'_>, dir: InodeId, at: Version, name: &[u8]) -> OpResult<()> {
    let fields = [("snapshot", Value::Text(name))];
    txn.audit("snapshot_delete", Target::Directory(dir), &fields);
    erase(txn, dir, at)
}

/// Deletes the snapshots inside a tree that is being removed, or refuses the removal without `with_snapshots`.
pub fn leave_tree(txn: &mut Txn<'_>, top: InodeId, with_snapshots: bool) -> OpResult<()> {
    let table = txn.snapshots()?;
    for dir in inside(txn, &table, top)? {
        let record = txn.referred_ancestor(dir)?;
        let snapshots = cursors::remove_with(txn, dir, &record.name)?;
        if record.is_shadow() {
            // The directory's owner takes part in the same transaction, and makes the checks.
            for (at, _) in snapshots {
                erase(txn, dir, at)?;
            }
            continue;
        }
        if !with_snapshots && !snapshots.is_empty() {
            return Err(OpError::Refused(history::has_snapshots(
                &record.name,
                snapshots.len(),
            )));
        }
        for (at, snapshot) in snapshots {
            check_may_go(txn, &snapshot).map_err(OpError::Refused)?;
            delete(txn, dir, at, &snapshot.name)?;
        }
    }
    Ok(())
}

/// Directories with snapshots in a tree.
fn inside(txn: &mut Txn<'_>, table: &Table, top: InodeId) -> OpResult<Vec<InodeId>> {
    let mut found = Vec::new();
    if !txn.leads_to_snapshots(top)? {
        return Ok(found);
    }
    for dir in table.directories() {
        if is_below(txn, dir, top)? {
            found.push(dir);
        }
    }
    Ok(found)
}

/// Whether `top` is `dir` or one of its ancestors.
fn is_below(txn: &Txn<'_>, dir: InodeId, top: InodeId) -> OpResult<bool> {
    let mut at = Some(dir);
    while let Some(dir) = at {
        if dir == top {
            return Ok(true);
        }
        at = parent_of(txn, dir)?;
    }
    Ok(false)
}

pub(crate) fn has_snapshot(txn: &Txn<'_>, dir: InodeId, at: Version) -> OpResult<bool> {
    let found = txn.get_bytes(Family::Snapshots, &keys::snapshot(dir, at))?;
    Ok(found.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, refusal, root, user};
    use quarry_common::Code;
    use quarry_common::wire::meta::Op;

    #[test]
    fn only_an_admin_locks_a_snapshot_for_more_than_a_month() {
        let mut world = World::in_memory();
        let ann = user(1000, &[1000]);
        let home = world.lookup(InodeId::ROOT, "home").unwrap().inode;
        let dir = world.lookup(home, "ann").unwrap().inode;
        let name = b"s".to_vec();
        let taken = world.op(&ann, Op::TakeSnapshot { dir, name }).unwrap();
        let OpReply::Snapshot(taken) = taken else {
            panic!("{taken:?}")
        };
        let now = Nanos(world.time_us as i64 * 1_000);
        let lock = |days: i64| Op::ChangeSnapshot {
            dir,
            at: taken.at,
            change: SnapshotChange::LockUntil(Nanos(
                now.0 + days * 86_400_000_000_000 + 1_000_000_000,
            )),
        };
        assert_eq!(refusal(world.op(&ann, lock(60_000))), Code::NotPermitted);
        let refused = world.op(&ann, lock(31)).unwrap_err();
        assert!(refused.text.contains("30 days"), "{refused}");
        world.op(&ann, lock(30)).unwrap();
        world.op(&root(), lock(60_000)).unwrap();
    }
}
