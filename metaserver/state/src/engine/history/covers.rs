//! A *cover* is a list of snapshots under which history records are indexed. Everything that was replaced below one
//! directory between two of its snapshots shares one cover.

use crate::engine::txn::Txn;
use crate::format::data_records::Present;
use crate::format::history_records::{CoverId, CoverRecord};
use crate::format::keys::{self, CoverKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::NumberRecord;
use quarry_common::Error;
use quarry_common::ids::Version;
use quarry_metaserver_store::Family;
use std::sync::Arc;
use xxhash_rust::xxh3::Xxh3;

/// Finds or creates the cover of the first `count` snapshots of `list`. They must all exist, and `count` must be at
/// least 1.
pub fn of(txn: &mut Txn<'_>, list: &Arc<[Version]>, count: usize) -> OpResult<CoverId> {
    let snapshots = &list[..count];
    if let Some((last, last_count, id)) = &txn.cover
        && *last_count == count
        // Compare pointers first, because a list may have thousands of snapshots.
        && (Arc::ptr_eq(last, list) || last[..count] == *snapshots)
    {
        return Ok(*id);
    }
    let Some(newest) = snapshots.last().copied() else {
        return Err(OpError::Broken(Error::bug(
            "cannot keep history for an empty list of snapshots",
        )));
    };
    let mut hasher = Xxh3::new();
    for at in snapshots {
        hasher.update(&at.0.to_be_bytes());
    }
    let mut id = CoverId {
        newest,
        hash: hasher.digest(),
    };
    loop {
        match find(txn, id)? {
            Some(known) if known.snapshots == snapshots => break,
            Some(_) => id.hash = id.hash.wrapping_add(1),
            None => {
                let snapshots = snapshots.to_vec();
                let record = CoverRecord { snapshots };
                txn.put(Family::Covers, keys::cover(CoverKey::Record(id)), &record);
                let newest = keys::cover(CoverKey::Newest(newest, id));
                txn.put(Family::Covers, newest, &Present);
                break;
            }
        }
    }
    txn.cover = Some((list.clone(), count, id));
    Ok(id)
}

/// Reads a cover, if it exists.
pub fn find(txn: &Txn<'_>, id: CoverId) -> OpResult<Option<CoverRecord>> {
    txn.get(Family::Covers, &keys::cover(CoverKey::Record(id)))
}

/// Adds `change` to the count of a cover's bytes that are visible in `oldest` and in no older snapshot.
pub fn count_bytes(txn: &mut Txn<'_>, id: CoverId, oldest: Version, change: i64) -> OpResult<()> {
    let key = keys::cover(CoverKey::Bytes(oldest, id));
    let kept: Option<NumberRecord> = txn.get(Family::Covers, &key)?;
    let wrong = || {
        OpError::Broken(Error::bug(
            "the count of bytes kept for snapshots is negative",
        ))
    };
    let bytes = kept.unwrap_or_default().0;
    match bytes.checked_add_signed(change).ok_or_else(wrong)? {
        0 if bytes > 0 => txn.delete(Family::Covers, key),
        0 => {}
        bytes => txn.put(Family::Covers, key, &NumberRecord(bytes)),
    }
    Ok(())
}
