//! Frees the records that only a deleted snapshot needed, in bounded steps.
//!
//! History records are indexed by cover and by the version from which they are visible. In each cover whose newest
//! remaining snapshot is the deleted one, records newer than the next older snapshot are no longer visible. They are
//! freed, and the cover passes to that older snapshot. Nothing else is scanned. Deleted snapshots are released one at a
//! time, and those that wait are treated as live.

use super::chunks;
use crate::engine::history::{covers, forget_made};
use crate::engine::txn::Txn;
use crate::format::data_records::Present;
use crate::format::history_records::{CoverId, CoverRecord, HistoryRecord};
use crate::format::keys::{self, CoverKey, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{DentryRecord, ExtentRecord, ExtentSource, NumberRecord, Record};
use quarry_common::ids::Version;
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Family, KvRead, after_prefix, first_key, read_all};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// Whether any deleted snapshot has yet to be released.
pub fn waits(state: &dyn KvRead) -> Result<bool> {
    let first = first_key(state, Family::System, &keys::released())?;
    let first = first.map(|key| keys::parse_released(&key));
    Ok(first.transpose()?.is_some())
}

/// Frees the records that only deleted snapshots needed, within a budget of `left` records.
pub fn release(txn: &mut Txn<'_>, left: &mut usize) -> OpResult<()> {
    let deleted = read_all(txn.state(), Family::System, &keys::released(), |key, _| {
        keys::parse_released(key)
    });
    let deleted = deleted.map_err(OpError::Broken)?;
    // The cached cover may be deleted below.
    txn.cover = None;
    let mut waiting: BTreeSet<Version> = deleted.iter().copied().collect();
    for at in deleted {
        waiting.remove(&at);
        if !release_one(txn, at, &waiting, left)? {
            return Ok(());
        }
        txn.delete(Family::System, keys::system(SystemKey::Released(at)));
    }
    Ok(())
}

/// Releases one snapshot, and returns whether it finished. The deleted snapshots in `waiting` count as live.
fn release_one(
    txn: &mut Txn<'_>,
    at: Version,
    waiting: &BTreeSet<Version>,
    left: &mut usize,
) -> OpResult<bool> {
    let table = txn.snapshots()?;
    let is_live = |one: &Version| table.has(*one) || waiting.contains(one);
    while *left > 0 {
        let Some(CoverKey::Newest(_, id)) = first_cover(txn, &keys::covers_of_newest(at))? else {
            break;
        };
        let mut snapshots = cover(txn, id)?.snapshots;
        snapshots.retain(is_live);
        let next = snapshots.last().copied();
        if !free_newer(txn, (id, at), next, left)? {
            return Ok(false);
        }
        *left = left.saturating_sub(1);
        txn.delete(Family::Covers, keys::cover(CoverKey::Newest(at, id)));
        let rest = first_key(txn.state(), Family::Dead, &keys::dead_of(id));
        let has_records = rest.map_err(OpError::Broken)?.is_some();
        match next.filter(|_| has_records) {
            Some(next) => {
                let key = keys::cover(CoverKey::Newest(next, id));
                txn.put(Family::Covers, key, &Present);
            }
            None => txn.delete(Family::Covers, keys::cover(CoverKey::Record(id))),
        }
    }
    // Pass its byte counts to the next oldest snapshot that shows those bytes.
    while *left > 0 {
        let Some(CoverKey::Bytes(_, id)) = first_cover(txn, &keys::bytes_of_oldest(at))? else {
            return Ok(true);
        };
        let key = keys::cover(CoverKey::Bytes(at, id));
        let bytes: Option<NumberRecord> = txn.get(Family::Covers, &key)?;
        let mut snapshots = cover(txn, id)?.snapshots;
        snapshots.retain(|one| *one > at && is_live(one));
        let next = snapshots.first().copied().ok_or_else(miscounted)?;
        let bytes = i64::try_from(bytes.unwrap_or_default().0).map_err(|_| miscounted())?;
        txn.delete(Family::Covers, key);
        covers::count_bytes(txn, id, next, bytes)?;
        *left = left.saturating_sub(1);
    }
    Ok(false)
}

fn miscounted() -> OpError {
    OpError::Broken(Error::bug(
        "bytes are counted for a deleted snapshot, but no snapshot holds them",
    ))
}

fn cover(txn: &Txn<'_>, id: CoverId) -> OpResult<CoverRecord> {
    let missing = || {
        OpError::Broken(Error::bug(format!(
            "cover {id:?} is in use but has no record"
        )))
    };
    covers::find(txn, id)?.ok_or_else(missing)
}

/// Frees a cover's records that are newer than `next`, which only the deleted snapshot shows. Returns whether it
/// finished.
fn free_newer(
    txn: &mut Txn<'_>,
    (id, at): (CoverId, Version),
    next: Option<Version>,
    left: &mut usize,
) -> OpResult<bool> {
    let from = next.map_or(Version(0), |next| Version(next.0.saturating_add(1)));
    let mut found = Vec::new();
    let mut more = false;
    txn.scan(
        Family::Dead,
        &keys::dead_since(id, from),
        after_prefix(&keys::dead_of(id)).as_deref(),
        |key, _: Present| {
            more = found.len() == *left;
            if more {
                return Ok(ControlFlow::Break(()));
            }
            found.push(key.to_vec());
            Ok(ControlFlow::Continue(()))
        },
    )?;
    let mut freed = 0;
    for dead in &found {
        let (_, _, history) = keys::parse_dead(dead).map_err(OpError::Broken)?;
        freed += free(txn, history)?;
        txn.delete(Family::Dead, dead.clone());
    }
    covers::count_bytes(txn, id, at, -freed)?;
    *left -= found.len();
    Ok(!more)
}

/// Deletes the history record of an index entry, if there is one. Returns the file bytes that it held.
fn free(txn: &mut Txn<'_>, history: &[u8]) -> OpResult<i64> {
    let new_name = keys::parse_new_name(history).map_err(OpError::Broken)?;
    if new_name.is_some() {
        return Ok(0);
    }
    let missing = || OpError::Broken(Error::bug("a history record is listed but missing"));
    let record: HistoryRecord = txn.get(Family::History, history)?.ok_or_else(missing)?;
    txn.delete(Family::History, history.to_vec());
    let (family, key, _) = keys::parse_history(history).map_err(OpError::Broken)?;
    let value = record.value.unwrap_or_default();
    if family == Family::Dentries && !value.is_empty() {
        let dentry = DentryRecord::from_bytes(&value).map_err(OpError::Broken)?;
        forget_made(txn, key, &dentry);
    }
    if family != Family::Extents {
        return Ok(0);
    }
    let extent = ExtentRecord::from_bytes(&value).map_err(OpError::Broken)?;
    // Fits: no extent is longer than a chunk.
    let bytes = extent.len as i64;
    if let ExtentSource::Chunk { pool, chunk, .. } = extent.source {
        chunks::refer(txn, pool, chunk, -1, -bytes)?;
    }
    Ok(bytes)
}

/// The first key of `covers` with this prefix.
fn first_cover(txn: &Txn<'_>, prefix: &[u8]) -> OpResult<Option<CoverKey>> {
    let first = first_key(txn.state(), Family::Covers, prefix).map_err(OpError::Broken)?;
    let parsed = first.map(|key| keys::parse_cover(&key));
    parsed.transpose().map_err(OpError::Broken)
}
