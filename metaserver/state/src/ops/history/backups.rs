//! Records which paths should have backups, from feature level 5 on.
//!
//! A schedule moves and goes with its directory. Its [`BackupRecord`] stays until an admin removes the schedule, so that
//! the leader can report another directory that takes the path.

use super::schedules::{ScheduleRecord, schedules};
use crate::engine::txn::{Txn, load};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{DentryRecord, InodeRecord, Record};
use crate::namespace::fences;
use quarry_common::ids::{InodeId, Version};
use quarry_common::version::Feature;
use quarry_common::wire::meta::FileKind;
use quarry_common::{Result, byte_path};
use quarry_metaserver_store::{Family, KvRead, read_all};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const PREFIX: &[u8] = b"backups/";

/// A record has the directory's first path and its latest ones, up to this many.
const PATHS_MAX: usize = 8;

/// A directory and the number of its schedule.
pub type Key = (InodeId, Version);

/// `backups/`: the additional state of a schedule that makes backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRecord {
    /// The paths that the directory had when the schedule was added or changed, and at its backups.
    pub paths: Vec<Vec<u8>>,
    /// Whether the schedule is new, and no leader has tried its target.
    pub is_untried: bool,
    /// Whether the last change was a request for a run by a user who is not an admin.
    pub is_run_by_user: bool,
}

impl Record for BackupRecord {
    const WHAT: &'static str = "a schedule's backups";
}

fn stored_key((dir, number): Key) -> Vec<u8> {
    [PREFIX, &keys::snapshot(dir, number)].concat()
}

/// The record of one schedule.
pub fn record(state: &dyn KvRead, key: Key) -> Result<Option<BackupRecord>> {
    load(state, Family::System, &stored_key(key))
}

/// All records of this shard, including those of removed directories.
pub fn records(state: &dyn KvRead) -> Result<BTreeMap<Key, BackupRecord>> {
    let all = read_all(state, Family::System, PREFIX, |key, value| {
        Ok((
            keys::parse_snapshot(&key[PREFIX.len()..])?,
            BackupRecord::from_bytes(value)?,
        ))
    });
    Ok(all?.into_iter().collect())
}

/// Changes or creates the record of a schedule that makes backups, and adds the directory's current path. A dormant
/// schedule has none.
pub(super) fn update(
    txn: &mut Txn<'_>,
    key: Key,
    schedule: &ScheduleRecord,
    change: impl FnOnce(&mut BackupRecord),
) -> OpResult<()> {
    if txn.level() < Feature::GuardedBackups.level() || schedule.plan.backup.is_none() {
        return Ok(());
    }
    if is_dormant(txn.state(), key, schedule).map_err(OpError::Broken)? {
        return remove(txn, key).map(drop);
    }
    let mut record: BackupRecord = txn
        .get(Family::System, &stored_key(key))?
        .unwrap_or_default();
    change(&mut record);
    let path = path_of(txn.state(), key.0).map_err(OpError::Broken)?;
    record
        .paths
        .extend(path.filter(|path| !record.paths.contains(path)));
    if record.paths.len() > PATHS_MAX {
        record.paths.remove(1);
    }
    txn.put(Family::System, stored_key(key), &record);
    Ok(())
}

/// Removes a record, and returns whether there was one.
pub(super) fn remove(txn: &mut Txn<'_>, key: Key) -> OpResult<bool> {
    let exists = txn.get_bytes(Family::System, &stored_key(key))?.is_some();
    if exists {
        txn.delete(Family::System, stored_key(key));
    }
    Ok(exists)
}

/// Whether a schedule is a paused copy, as restores and mirrors make them. Health checks skip it.
pub fn is_dormant(
    state: &dyn KvRead,
    (dir, number): Key,
    schedule: &ScheduleRecord,
) -> Result<bool> {
    Ok(schedule.paused && (schedule.ran_for == number.time() || fences::is_mirrored(state, dir)?))
}

/// The path of a directory, or `None` if it was removed.
pub fn path_of(state: &dyn KvRead, mut dir: InodeId) -> Result<Option<Vec<u8>>> {
    let mut names = Vec::new();
    while dir != InodeId::ROOT {
        let record: Option<InodeRecord> = load(state, Family::Inodes, &keys::inode(dir))?;
        let Some(record) = record.filter(|record| record.parent != dir) else {
            return Ok(None);
        };
        dir = record.parent;
        names.push(record.name);
    }
    names.reverse();
    Ok(Some([b"/", &names.join(&b'/')[..]].concat()))
}

/// The progress of finding out whether a path names a directory without scheduled backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lookup {
    /// The rest of the path starts at this directory or symbolic link, whose shard must continue.
    At(InodeId, Vec<u8>),
    /// The path names a directory without scheduled backups.
    Unprotected,
    /// The path names no directory, or one with scheduled backups.
    Clear,
}

/// Follows `path` from `start` up to the next symbolic link or shard.
pub fn look_up(state: &dyn KvRead, start: InodeId, path: &[u8]) -> Result<Lookup> {
    let inode = |id| load::<InodeRecord>(state, Family::Inodes, &keys::inode(id));
    if let Some(link) = inode(start)?.filter(|record| record.kind == FileKind::Symlink) {
        let from = if link.target.starts_with(b"/") { InodeId::ROOT } else { link.parent };
        return Ok(Lookup::At(from, byte_path::join(&link.target, path)));
    }
    let mut names = path
        .split(|byte| *byte == b'/')
        .filter(|name| !matches!(name, [] | [b'.']));
    let mut dir = start;
    while let Some(name) = names.next() {
        let next = match name {
            b".." => inode(dir)?.map(|record| (record.parent, FileKind::Directory)),
            _ => load::<DentryRecord>(state, Family::Dentries, &keys::dentry(dir, name))?
                .map(|entry| (entry.inode, entry.kind)),
        };
        let Some((next, kind @ (FileKind::Directory | FileKind::Symlink))) = next else {
            return Ok(Lookup::Clear);
        };
        dir = next;
        if kind == FileKind::Symlink || dir.shard() != start.shard() {
            return Ok(Lookup::At(dir, Vec::from_iter(names).join(&b'/')));
        }
    }
    for (_, number, schedule) in schedules(state, Some(dir))? {
        if schedule.plan.backup.is_some() && !is_dormant(state, (dir, number), &schedule)? {
            return Ok(Lookup::Clear);
        }
    }
    Ok(Lookup::Unprotected)
}
