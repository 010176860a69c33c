//! Keeps deleted entries for a period during which they can be restored.
//!
//! Each has a record in `removed`, with its directory, name and deletion time. Its contents stay in place: an inode
//! without names becomes an orphan only when its last such record expires, and a tree that was removed in one operation
//! waits in a hidden directory. The period is fixed at deletion, by the policy of the directory or of its nearest
//! ancestor that has one. A removed directory is kept as long as anything that was removed from it. When it is purged
//! as part of a tree, so are the records of earlier removals from it.
//!
//! From level 6 on, the last deleted version of a name outlasts its earlier ones, even if its own period is shorter.
//! Otherwise `undelete` would take an earlier version for the last.
//!
//! Kept data is counted once, in the directory from which its last name was removed. The inode identifies that record
//! ([`InodeRecord::removed_name`]), and the record follows changes to the inode, because a program can keep writing to
//! an open file. Other removed names of the file are `spare`: one of them takes over the count if that record goes
//! first.

use super::{names, retired_directories};
use crate::engine::txn::{self, Txn};
use crate::engine::usage::{UsageChange, grow_and_note};
use crate::format::data_records::Present;
use crate::format::hidden::{self, hidden_directory, kept_directory};
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::records::{InodeRecord, Record};
use crate::format::removed_record::RemovedRecord;
use quarry_common::ids::{InodeId, Version};
use quarry_common::time::Nanos;
use quarry_common::version::Feature;
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Family, KvRead, after_prefix, first_key, read_all, try_scan};
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

/// How long a removed directory waits for its shadows to be dropped before it is examined again.
const SHADOWS_DROPPED_WITHIN_NS: i64 = 5_000_000_000;

/// The undelete period of a directory in seconds, and the directory that sets it.
pub fn period(state: &dyn KvRead, directory: InodeId) -> Result<(u32, InodeId)> {
    let mut at = directory;
    loop {
        let key = keys::inode(at);
        let Some(record) = txn::load::<InodeRecord>(state, Family::Inodes, &key)? else {
            return Ok((0, at));
        };
        if let Some(seconds) = record.undelete {
            return Ok((seconds, at));
        }
        if record.parent == at {
            return Ok((0, at));
        }
        at = record.parent;
    }
}

/// Sets a directory's undelete period, or makes it inherit one. The caller writes the directory's record.
pub fn set_period(
    txn: &mut Txn<'_>,
    directory: InodeId,
    record: &mut InodeRecord,
    seconds: Option<u32>,
) {
    let key = keys::system(SystemKey::Period(directory));
    match (record.undelete, seconds) {
        (None, Some(_)) => txn.put(Family::System, key, &Present),
        (Some(_), None) => txn.delete(Family::System, key),
        _ => {}
    }
    record.undelete = seconds;
    txn.periods.clear();
}

/// The directories that have their own undelete period.
pub fn with_periods(state: &dyn KvRead) -> Result<Vec<InodeId>> {
    read_all(state, Family::System, &keys::periods(), |key, _| {
        keys::parse_period(key)
    })
}

/// The expiry time of a name that is removed from a directory now, or `None` if it is not kept.
pub fn until(txn: &mut Txn<'_>, directory: InodeId) -> OpResult<Option<Nanos>> {
    let seconds = match txn.periods.get(&directory) {
        Some(seconds) => *seconds,
        None => {
            let (seconds, _) = period(txn.state(), directory).map_err(OpError::Broken)?;
            txn.periods.insert(directory, seconds);
            seconds
        }
    };
    let until = txn
        .time()
        .0
        .saturating_add(i64::from(seconds) * 1_000_000_000);
    Ok((seconds > 0).then_some(Nanos(until)))
}

/// The expiry time of the first kept version of a name among `versions`.
fn first_expiry(txn: &Txn<'_>, place: Place<'_>, versions: Range<u64>) -> OpResult<Option<Nanos>> {
    let [from, to] = [versions.start, versions.end]
        .map(|version| keys::removed(place.parent, place.name, Version(version)));
    let mut found = None;
    txn.scan(
        Family::Removed,
        &from,
        Some(&to),
        |_, removed: RemovedRecord| {
            found = Some(removed.until);
            Ok(ControlFlow::Break(()))
        },
    )?;
    Ok(found)
}

/// The present time if a name that is removed now must be kept although its directory keeps none, because an earlier
/// version of it is kept. [`expire`] then decides how long.
pub(crate) fn until_without_period(txn: &mut Txn<'_>, place: Place<'_>) -> OpResult<Option<Nanos>> {
    if txn.level() < Feature::UndeleteOrder.level() || until(txn, place.parent)?.is_some() {
        return Ok(None);
    }
    Ok(first_expiry(txn, place, 0..u64::MAX)?.map(|_| txn.time()))
}

/// Keeps the last version of a name beyond its time while an earlier one is kept. Returns whether it is kept.
fn outlast_earlier_versions(txn: &mut Txn<'_>, key: &[u8]) -> OpResult<bool> {
    if txn.level() < Feature::UndeleteOrder.level() {
        return Ok(false);
    }
    let (parent, name, at) = keys::parse_removed(key).map_err(OpError::Broken)?;
    let place = Place { parent, name };
    // This order skips the tombstones of a name that is replaced often only once.
    if first_expiry(txn, place, at.0.saturating_add(1)..u64::MAX)?.is_some() {
        return Ok(false);
    }
    let Some(earlier) = first_expiry(txn, place, 0..at.0)? else {
        return Ok(false);
    };
    let until = Nanos(earlier.max(txn.time()).0.saturating_add(1));
    set_expiry(txn, key, until).map(|()| true)
}

fn set_expiry(txn: &mut Txn<'_>, key: &[u8], until: Nanos) -> OpResult<()> {
    let mut removed = find(txn, key)?;
    txn.delete(Family::System, keys::expiry(removed.until, key));
    txn.put(Family::System, keys::expiry(until, key), &Present);
    removed.until = until;
    txn.put(Family::Removed, key.to_vec(), &removed);
    Ok(())
}

/// A time after the expiry of an entry that was removed from a directory, if any is kept. The directory must outlive
/// it.
pub fn until_empty(txn: &Txn<'_>, directory: InodeId) -> OpResult<Option<Nanos>> {
    let prefix = keys::inode(directory);
    let mut found = None;
    let to = after_prefix(&prefix);
    txn.scan(
        Family::Removed,
        &prefix,
        to.as_deref(),
        |_, removed: RemovedRecord| {
            found = Some(Nanos(removed.until.0.saturating_add(1)));
            Ok(ControlFlow::Break(()))
        },
    )?;
    Ok(found)
}

/// Keeps a name that was just removed, and returns its key. `bytes` is `None` if the inode has another name. The caller
/// writes the inode's record.
pub fn keep(
    txn: &mut Txn<'_>,
    from: Place<'_>,
    (inode, record): (InodeId, &mut InodeRecord),
    (named_at, until): (Version, Nanos),
    bytes: Option<u128>,
) -> Vec<u8> {
    if named_at == txn.version() {
        // The same list may already have removed another entry of this name.
        txn.go_on(Version(named_at.0.saturating_add(1)));
    }
    let key = keys::removed(from.parent, from.name, txn.version());
    txn.put(Family::System, keys::expiry(until, &key), &Present);
    let removed = RemovedRecord {
        inode,
        named_at,
        until,
        bytes: bytes.unwrap_or(0),
    };
    txn.put(Family::Removed, key.clone(), &removed);
    record.removed_names += 1;
    match bytes {
        Some(bytes) => {
            let bytes = UsageChange::removed(bytes.cast_signed());
            txn.usage().note(from.parent, bytes);
        }
        None => txn.put(Family::System, keys::spare(inode, &key), &Present),
    }
    key
}

/// Charges a file without names to one of its spare removed names, if it has any. The caller writes its record.
pub fn count_for_spare(
    txn: &mut Txn<'_>,
    inode: InodeId,
    record: &mut InodeRecord,
) -> OpResult<()> {
    let first = first_key(txn.state(), Family::System, &keys::spares(inode));
    let Some(spare) = first.map_err(OpError::Broken)? else {
        return Ok(());
    };
    let (_, key) = keys::parse_spare(&spare).map_err(OpError::Broken)?;
    record.name = key.to_vec();
    grow_and_note(txn, key, record.size.into())?;
    txn.delete(Family::System, spare);
    Ok(())
}

/// Stops charging a file to its removed name, because it is being linked again.
pub fn make_spare(txn: &mut Txn<'_>, inode: InodeId, record: &InodeRecord) -> OpResult<()> {
    if let Some(key) = record.removed_name() {
        grow_and_note(txn, key, -i128::from(record.size))?;
        txn.put(Family::System, keys::spare(inode, key), &Present);
    }
    Ok(())
}

/// Forgets a removed name that was restored or has expired. The caller writes the inode's record.
pub fn forget(
    txn: &mut Txn<'_>,
    key: &[u8],
    removed: &RemovedRecord,
    record: &mut InodeRecord,
) -> OpResult<()> {
    txn.delete(Family::System, keys::expiry(removed.until, key));
    txn.delete(Family::Removed, key.to_vec());
    record.removed_names = record.removed_names.checked_sub(1).ok_or_else(|| {
        let text = format!(
            "inode {} has more removed names than its record counts",
            removed.inode
        );
        OpError::Broken(Error::bug(text))
    })?;
    let (directory, ..) = keys::parse_removed(key).map_err(OpError::Broken)?;
    let bytes = UsageChange::removed(removed.bytes.cast_signed());
    txn.usage().note(directory, bytes.negated());
    if record.removed_name() != Some(key) {
        txn.delete(Family::System, keys::spare(removed.inode, key));
    } else if record.links == 0 {
        record.name.clear();
        count_for_spare(txn, removed.inode, record)?;
    }
    Ok(())
}

fn find(txn: &Txn<'_>, key: &[u8]) -> OpResult<RemovedRecord> {
    let missing = || OpError::Broken(Error::bug("a removed name is listed but missing"));
    txn.get(Family::Removed, key)?.ok_or_else(missing)
}

/// Keeps a removed directory beyond its time while entries that were removed from it are kept. Only a transaction can
/// find that out for the other shards, so it is also kept until its shadows are dropped. Returns whether it is kept.
fn postpone(txn: &mut Txn<'_>, key: &[u8]) -> OpResult<bool> {
    let removed = find(txn, key)?;
    let until = match until_empty(txn, removed.inode)? {
        Some(until) => until,
        None if txn.referred_inode(removed.inode)?.shadowed_by().is_empty() => return Ok(false),
        None => {
            retired_directories::retire(txn, removed.inode);
            let later = Nanos(txn.time().0.saturating_add(SHADOWS_DROPPED_WITHIN_NS));
            removed.until.max(later)
        }
    };
    set_expiry(txn, key, until).map(|()| true)
}

/// Purges a removed name, and orphans its inode if no other name refers to it. Returns the bytes that can no longer be
/// restored.
pub(crate) fn release(txn: &mut Txn<'_>, key: &[u8]) -> OpResult<u64> {
    let removed = find(txn, key)?;
    let inode = removed.inode;
    let mut record = txn.referred_inode(inode)?;
    forget(txn, key, &removed, &mut record)?;
    if record.links > 0 && hidden::is_kept(record.parent) {
        let name = record.name.clone();
        let place = |parent| Place {
            parent,
            name: &name,
        };
        names::relocate(
            txn,
            place(kept_directory(inode.shard())),
            place(hidden_directory(inode.shard())),
            inode,
            &mut record,
        )?;
        txn.put_inode(inode, &mut record)?;
        // The sizes of a few sparse files can overflow 64 bits.
        return Ok(u64::try_from(removed.bytes).unwrap_or(u64::MAX));
    }
    let is_last = record.links == 0 && record.removed_names == 0;
    if is_last {
        txn.make_orphan(inode, &mut record);
    }
    // No visible attribute changes, so the record keeps its version.
    txn.put(Family::Inodes, keys::inode(inode), &record);
    Ok(if is_last { record.size } else { 0 })
}

/// Purges the expired names, and then those that expire next until `wanted_len` bytes are freed, within a budget of
/// `left` records. Returns the bytes freed.
pub fn expire(txn: &mut Txn<'_>, wanted_len: u64, left: &mut usize) -> OpResult<u64> {
    let by = match wanted_len {
        0 => txn.time(),
        _ => Nanos(i64::MAX),
    };
    // Use one scan, because each would have to skip the tombstones of all earlier expiries.
    let expiring = expiring(txn.state(), by, *left).map_err(OpError::Broken)?;
    let mut freed = 0u64;
    for (until, key) in expiring {
        if until > txn.time() && freed >= wanted_len {
            break;
        }
        *left -= 1;
        let is_postponed = postpone(txn, &key)? || outlast_earlier_versions(txn, &key)?;
        if !is_postponed {
            freed = freed.saturating_add(release(txn, &key)?);
        }
    }
    Ok(freed)
}

/// Purges the entries with these keys in the list of expiries, unless they were restored or purged meanwhile.
pub(crate) fn expire_early(txn: &mut Txn<'_>, expiries: &[Vec<u8>]) -> OpResult<()> {
    for expiry in expiries {
        let (_, key) = keys::parse_expiry(expiry).map_err(OpError::Refused)?;
        if txn.get_bytes(Family::System, expiry)?.is_some() && !postpone(txn, key)? {
            release(txn, key)?;
        }
    }
    Ok(())
}

/// The keys in the list of expiries that this shard must purge for those of `chosen`, in order. Otherwise `undelete` would
/// take an earlier version of a name for its last one. An emptied directory comes after its entries.
#[doc(hidden)]
pub fn with_earlier_versions(state: &dyn KvRead, chosen: &[Vec<u8>]) -> Result<Vec<Vec<u8>>> {
    let mut newest: BTreeMap<Vec<u8>, Option<Vec<u8>>> = BTreeMap::new();
    for expiry in chosen {
        let (dir, name, at) = keys::parse_removed(keys::parse_expiry(expiry)?.1)?;
        // An earlier version of a directory on its path can contain the name too.
        let mut next = Some((dir, name.to_vec()));
        while let Some((dir, name)) = next {
            let end = newest
                .entry(keys::removed(dir, &name, Version(0)))
                .or_default();
            let until = after_prefix(&keys::removed(dir, &name, at));
            if until <= *end {
                break;
            }
            *end = until;
            next = last_name(state, dir)?;
        }
    }
    let mut ranges = Vec::from_iter(newest);
    let mut found = Vec::new();
    while let Some((from, to)) = ranges.pop() {
        let first = found.len();
        try_scan(
            state,
            Family::Removed,
            &from,
            to.as_deref(),
            |key, value| {
                let removed = RemovedRecord::from_bytes(value)?;
                found.push(keys::expiry(removed.until, key));
                let entries = keys::inode(removed.inode);
                ranges.push((entries.to_vec(), after_prefix(&entries)));
                Ok(ControlFlow::Continue(()))
            },
        )?;
        found[first..].reverse();
    }
    found.reverse();
    Ok(found)
}

/// The parent and the name that a directory has, or had when it was removed.
fn last_name(state: &dyn KvRead, dir: InodeId) -> Result<Option<(InodeId, Vec<u8>)>> {
    let Some(record) = txn::load::<InodeRecord>(state, Family::Inodes, &keys::inode(dir))? else {
        return Ok(None);
    };
    Ok(Some(match record.removed_name() {
        Some(key) => {
            let (parent, name, _) = keys::parse_removed(key)?;
            (parent, name.to_vec())
        }
        None => (record.parent, record.name),
    }))
}

/// The expiry time and key of the removed name that expires first.
pub fn first(state: &dyn KvRead) -> Result<Option<(Nanos, Vec<u8>)>> {
    Ok(expiring(state, Nanos(i64::MAX), 1)?.pop())
}

/// The expiry times and sizes of the `max` removed names that expire first, in that order.
#[doc(hidden)]
pub fn next_to_expire(state: &dyn KvRead, max: usize) -> Result<Vec<(Nanos, u64)>> {
    let sized = |(until, key): (Nanos, Vec<u8>)| {
        let removed = txn::load::<RemovedRecord>(state, Family::Removed, &key)?;
        let bytes = removed.map_or(0, |removed| removed.bytes);
        Ok((until, u64::try_from(bytes).unwrap_or(u64::MAX)))
    };
    expiring(state, Nanos(i64::MAX), max)?
        .into_iter()
        .map(sized)
        .collect()
}

/// Up to `max` removed names that expire by a time, with their expiry times, in that order.
fn expiring(state: &dyn KvRead, by: Nanos, max: usize) -> Result<Vec<(Nanos, Vec<u8>)>> {
    let prefix = keys::expiries();
    let mut found = Vec::new();
    let to = after_prefix(&prefix);
    try_scan(state, Family::System, &prefix, to.as_deref(), |key, _| {
        let (until, key) = keys::parse_expiry(key)?;
        if until > by || found.len() == max {
            return Ok(ControlFlow::Break(()));
        }
        found.push((until, key.to_vec()));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Purges the removed names of a directory that is being purged, within a budget of `left` records. Returns whether it
/// finished.
pub fn release_in(txn: &mut Txn<'_>, directory: InodeId, left: &mut usize) -> OpResult<bool> {
    let prefix = keys::inode(directory);
    let mut found = Vec::new();
    let to = after_prefix(&prefix);
    txn.scan(
        Family::Removed,
        &prefix,
        to.as_deref(),
        |key, _: RemovedRecord| {
            found.push(key.to_vec());
            Ok(if found.len() > *left {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        },
    )?;
    let is_all = found.len() <= *left;
    found.truncate(*left);
    for key in found {
        release(txn, &key)?;
        *left -= 1;
    }
    Ok(is_all)
}
