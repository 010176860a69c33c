//! The rules for the snapshots of watchers' cursors, which need only the right to list the directory.
//!
//! A cursor that is deleted without its owner's consent leaves a mark in `system`. Otherwise its watcher would start again
//! at the present, and miss changes in silence. From level 6 on, shard 0 also records to which directory each cursor's path leads.

use super::acls;
use crate::engine::history;
use crate::engine::txn::{Actor, Txn, load};
use crate::format::access_mask::AccessMask;
use crate::format::data_records::Present;
use crate::format::history_records::SnapshotRecord;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{InodeRecord, NumberRecord};
use quarry_common::ids::{InodeId, Uid, Version};
use quarry_common::version::{Feature, FeatureLevel};
use quarry_common::wire::meta::cursor::{
    CursorName, CursorPath, LIFETIME_MAX, MACHINE_SEPARATOR, SNAPSHOTS_MAX, is_bound,
};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead};

/// The cursor to which a snapshot belongs.
pub(crate) fn of(txn: &Txn<'_>, snapshot: &[u8]) -> Option<CursorName> {
    CursorName::parse(snapshot).filter(|_| txn.level() >= FeatureLevel::V5)
}

/// The key of a mark. `dir` is `/ID`, `/PARENT/NAME`, or the name of a removed directory.
fn mark(cursor: &CursorName, dir: &[u8]) -> Vec<u8> {
    let CursorName { uid, name, .. } = cursor;
    [format!("lost_cursor/{uid}/{name}/").as_bytes(), dir].concat()
}

fn by_id(dir: InodeId) -> Vec<u8> {
    format!("/{}", dir.0).into_bytes()
}

/// Checks a new snapshot of a cursor. `others` are those of the directory.
pub(crate) fn admit(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    (dir, record): (InodeId, &InodeRecord),
    cursor: &CursorName,
    others: &[(Version, SnapshotRecord)],
) -> OpResult<()> {
    acls::check(txn, actor, dir, record, AccessMask::LIST)?;
    let refuse = |code, text: String| Err(OpError::refused(code, text));
    if cursor.uid != actor.caller.uid || cursor.lifetime > LIFETIME_MAX {
        let text = "a cursor must be the caller's own, and expire within 30 days";
        return refuse(Code::NotPermitted, text.to_owned());
    }
    let all = others.iter().filter_map(|(_, other)| of(txn, &other.name));
    let own = all.clone().filter(|other| other.uid == cursor.uid);
    if all.count() >= SNAPSHOTS_MAX || own.count() >= SNAPSHOTS_MAX / 2 {
        let text = "the directory has too many watchers: see 'quarry watch --list'";
        return refuse(Code::TooBig, text.to_owned());
    }
    // A directory that has taken the place of the cursor's must not start with a new one.
    let place = mark(
        cursor,
        &[&by_id(record.parent)[..], b"/", &record.name].concat(),
    );
    let watched = txn.get::<NumberRecord>(Family::System, &place)?;
    let mut is_lost = watched.is_some_and(|NumberRecord(watched)| watched != dir.0);
    for key in [mark(cursor, &by_id(dir)), mark(cursor, &record.name)] {
        is_lost |= txn.get_bytes(Family::System, &key)?.is_some();
        if cursor.lifetime == 0 {
            txn.delete(Family::System, key);
        }
    }
    if cursor.lifetime == 0 {
        txn.delete(Family::System, place);
    } else if is_lost {
        return Err(OpError::Refused(lost(&cursor.name)));
    } else if !cursor.is_temporary() {
        txn.put(Family::System, place, &NumberRecord(dir.0));
    }
    Ok(())
}

fn lost(name: &str) -> Error {
    let name = name.split(MACHINE_SEPARATOR).next().unwrap_or_default();
    let text = format!(
        "cursor '{name}' has expired or was deleted, or its directory was replaced, so changes were \
         missed: start again after 'quarry watch --forget --cursor {name} DIR'"
    );
    Error::new(Code::Stale, text)
}

fn path_key(uid: Uid, place: &CursorPath) -> Vec<u8> {
    let prefix = format!("cursor_path/{uid}/{}/", place.name);
    [prefix.as_bytes(), &place.path].concat()
}

/// Returns whether `bind` would change the record of a cursor's path.
///
/// # Errors
/// `Stale` if the path led to another directory.
pub fn check_path(state: &dyn KvRead, uid: Uid, place: &CursorPath) -> Result<bool> {
    let known = load::<NumberRecord>(state, Family::System, &path_key(uid, place))?;
    match (known.map(|NumberRecord(dir)| InodeId(dir)), place.dir) {
        (Some(known), Some(dir)) if known != dir => Err(lost(&place.name)),
        (known, dir) => Ok(known != dir),
    }
}

/// Applies `BindCursor`.
pub(crate) fn bind(txn: &mut Txn<'_>, uid: Uid, place: &CursorPath) {
    match place.dir {
        Some(dir) => txn.put(Family::System, path_key(uid, place), &NumberRecord(dir.0)),
        None => txn.delete(Family::System, path_key(uid, place)),
    }
}

fn mark_lost(txn: &mut Txn<'_>, cursor: &CursorName, dir: &[u8]) {
    if !cursor.is_temporary() && cursor.lifetime > 0 {
        txn.put(Family::System, mark(cursor, dir), &Present);
    }
}

/// Deletes a snapshot of a cursor. The audit log omits these, because a watcher takes one every second.
pub(crate) fn delete(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    (dir, at): (InodeId, Version),
    cursor: &CursorName,
) -> OpResult<()> {
    // An admin has the uid of a machine's root.
    let is_of_machine = txn.level() >= FeatureLevel::V6 && cursor.name.contains(MACHINE_SEPARATOR);
    if cursor.uid != actor.caller.uid || is_of_machine && !actor.caller.is_confined() {
        mark_lost(txn, cursor, &by_id(dir));
    }
    history::erase(txn, dir, at)
}

/// Deletes the cursors of a directory that is being removed, and returns its other snapshots.
pub(crate) fn remove_with(
    txn: &mut Txn<'_>,
    dir: InodeId,
    dir_name: &[u8],
) -> OpResult<Vec<(Version, SnapshotRecord)>> {
    let mut others = Vec::new();
    for (at, snapshot) in
        history::list(txn.state(), dir, Version(0), usize::MAX).map_err(OpError::Broken)?
    {
        let Some(cursor) = of(txn, &snapshot.name) else {
            others.push((at, snapshot));
            continue;
        };
        // A mark by name also stops the cursors of other directories with that name.
        if txn.level() >= Feature::CursorPaths.level() && is_bound(&snapshot.name) {
            mark_lost(txn, &cursor, &by_id(dir));
        } else {
            mark_lost(txn, &cursor, dir_name);
        }
        history::erase(txn, dir, at)?;
    }
    Ok(others)
}
