//! Reference counts of chunks. They must be exact, because garbage collection relies on them.

use super::{conversion, rewrites};
use crate::engine::txn::Txn;
use crate::format::data_records::Present;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{ChunkRecord, Storage};
use crate::format::refusal::Refusal;
use quarry_common::Error;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_metaserver_store::Family;

/// The record of a chunk, if it was ever committed.
pub fn find(txn: &Txn<'_>, pool: PoolId, chunk: ChunkId) -> OpResult<Option<ChunkRecord>> {
    txn.get(Family::Chunks, &keys::chunk(pool, chunk))
}

/// Records that `len` bytes of a chunk are durable. A known chunk may have grown. A shorter length comes from an older
/// receipt, and is ignored.
///
/// # Errors
/// `BadReceipt` if the same length was committed with another CRC.
pub fn commit(txn: &mut Txn<'_>, pool: PoolId, chunk: ChunkId, len: u32, crc: Crc) -> OpResult<()> {
    let record = match find(txn, pool, chunk)? {
        None => ChunkRecord {
            references: 0,
            len,
            crc,
            referenced: 0,
            storage: Storage::Replicas,
        },
        Some(known) if known.len == len && known.crc != crc => {
            let committed = known.crc;
            return Err(Refusal::ChunkCrcDiffers {
                pool,
                chunk,
                crc,
                len,
                committed,
            }
            .into());
        }
        Some(known) if known.len >= len => return Ok(()),
        Some(known) => ChunkRecord { len, crc, ..known },
    };
    txn.put(Family::Chunks, keys::chunk(pool, chunk), &record);
    Ok(())
}

/// Adds signed changes to a chunk's counts of references and of referenced bytes.
pub fn refer(
    txn: &mut Txn<'_>,
    pool: PoolId,
    chunk: ChunkId,
    references: i64,
    bytes: i64,
) -> OpResult<()> {
    if references == 0 && bytes == 0 {
        return Ok(());
    }
    let damaged = |what: &str| {
        let text = format!(
            "chunk {chunk} of pool {pool} {what}: the reference counts in the state are wrong"
        );
        OpError::Broken(Error::bug(text))
    };
    let mut record =
        find(txn, pool, chunk)?.ok_or_else(|| damaged("is referenced but has no record"))?;
    let before = record.references;
    record.references = before
        .checked_add_signed(references)
        .ok_or_else(|| damaged("has fewer references than were removed"))?;
    record.referenced = record
        .referenced
        .checked_add_signed(bytes)
        .ok_or_else(|| damaged("has fewer bytes than were removed"))?;
    // A forwarded chunk may be listed for its replicas, whatever its count is.
    let is_forwarded = record.forwarded_to().is_some();
    match (before, record.references) {
        (0, 1..) if !is_forwarded => unlist(txn, pool, chunk)?,
        (1.., 0) => {
            if is_forwarded {
                unlist(txn, pool, chunk)?;
            }
            list(txn, pool, chunk)?;
        }
        _ => {}
    }
    txn.put(Family::Chunks, keys::chunk(pool, chunk), &record);
    Ok(())
}

/// Forwards a referenced chunk to `target`, and returns its former target. Without one it has replicas of its own,
/// which are listed for garbage collection.
pub(crate) fn forward(
    txn: &mut Txn<'_>,
    (pool, chunk): (PoolId, ChunkId),
    target: (PoolId, ChunkId),
) -> OpResult<Option<(PoolId, ChunkId)>> {
    let missing = || {
        let text = format!("cannot forward chunk {chunk} of pool {pool}: it has no record");
        OpError::Broken(Error::bug(text))
    };
    let mut record = find(txn, pool, chunk)?.ok_or_else(missing)?;
    let former = record.forwarded_to();
    record.storage = Storage::Forwarded {
        pool: target.0,
        chunk: target.1,
    };
    txn.put(Family::Chunks, keys::chunk(pool, chunk), &record);
    if former.is_none() {
        list(txn, pool, chunk)?;
    }
    Ok(former)
}

/// Adds a chunk that is not listed yet to the candidates for garbage collection.
fn list(txn: &mut Txn<'_>, pool: PoolId, chunk: ChunkId) -> OpResult<()> {
    count_listed(txn, 1)?;
    let key = keys::system(SystemKey::Unreferenced(pool, chunk));
    txn.put(Family::System, key, &Present);
    Ok(())
}

/// Removes a chunk from the list of those that lost their last reference. A chunk that was never referenced is not
/// listed, which saves a write: the disks that store it report it.
pub fn unlist(txn: &mut Txn<'_>, pool: PoolId, chunk: ChunkId) -> OpResult<()> {
    let key = keys::system(SystemKey::Unreferenced(pool, chunk));
    if txn.get_bytes(Family::System, &key)?.is_some() {
        count_listed(txn, -1)?;
        txn.delete(Family::System, key);
    }
    Ok(())
}

/// Forgets a chunk that no disk has. A forwarding record stays while extents refer to it, and releases its target when
/// it goes.
///
/// # Errors
/// `Bug` if its replicas are still referenced.
pub fn forget(txn: &mut Txn<'_>, pool: PoolId, chunk: ChunkId) -> OpResult<()> {
    match find(txn, pool, chunk)? {
        None => {}
        Some(record) if record.references == 0 => {
            txn.delete(Family::Chunks, keys::chunk(pool, chunk));
            rewrites::forget(txn, (pool, chunk))?;
            if let Some(target) = record.forwarded_to() {
                conversion::release(txn, target)?;
            }
        }
        Some(record) if !record.is_stored() => {}
        Some(_) => {
            let text = format!(
                "cannot drop the record of chunk {chunk} of pool {pool}: it is still referenced"
            );
            return Err(OpError::Refused(Error::bug(text)));
        }
    }
    unlist(txn, pool, chunk)
}

fn count_listed(txn: &mut Txn<'_>, change: i64) -> OpResult<()> {
    let count = txn.number(SystemKey::UnreferencedChunks)?;
    let wrong = || OpError::Broken(Error::bug("the count of unreferenced chunks is negative"));
    let count = count.checked_add_signed(change).ok_or_else(wrong)?;
    txn.set_number(SystemKey::UnreferencedChunks, count);
    Ok(())
}

/// Recounts all live and snapshot extents, and lists the counts that differ. For tests.
#[cfg(test)]
pub(crate) fn miscounts(state: &dyn quarry_metaserver_store::KvRead) -> Vec<String> {
    use crate::format::history_records::HistoryRecord;
    use crate::format::records::{ExtentRecord, ExtentSource, NumberRecord, Record};
    use crate::testing::consistency::each;
    use quarry_metaserver_store::read_all;
    use std::collections::BTreeMap;
    let mut counted: BTreeMap<(PoolId, ChunkId), (u64, u64)> = BTreeMap::new();
    let mut kept = BTreeMap::new();
    let mut wrong = Vec::new();
    let mut count = |value: &[u8]| {
        let extent = ExtentRecord::from_bytes(value).unwrap();
        if let ExtentSource::Chunk { pool, chunk, .. } = extent.source {
            let counts = counted.entry((pool, chunk)).or_default();
            *counts = (counts.0 + 1, counts.1 + extent.len);
        }
    };
    each(state, Family::Extents, |_, value| count(value));
    each(state, Family::History, |key, value| {
        if keys::parse_history(key).unwrap().0 == Family::Extents {
            count(&HistoryRecord::from_bytes(value).unwrap().value.unwrap());
        }
    });
    let mut forwarded = std::collections::BTreeSet::new();
    each(state, Family::Chunks, |key, value| {
        let record = ChunkRecord::from_bytes(value).unwrap();
        let chunk = keys::parse_chunk(key).unwrap();
        kept.insert(chunk, (record.references, record.referenced));
        if let Some(target) = record.forwarded_to() {
            forwarded.insert(chunk);
            let counts = counted.entry(target).or_default();
            *counts = (counts.0 + 1, counts.1 + u64::from(record.len));
        }
    });
    wrong.extend(conversion::testing::faults(state));
    for (chunk, kept) in &kept {
        let counted = counted.remove(chunk).unwrap_or_default();
        if counted != *kept {
            wrong.push(format!(
                "{chunk:?} counts {kept:?}, its extents are {counted:?}"
            ));
        }
    }
    wrong.extend(
        counted
            .keys()
            .map(|chunk| format!("{chunk:?} has extents and no record")),
    );
    let listed = read_all(state, Family::System, &keys::unreferenced(), |key, _| {
        keys::parse_unreferenced(key)
    });
    let listed = listed.unwrap();
    for (pool, chunk) in listed.iter().filter(|chunk| !forwarded.contains(*chunk)) {
        let doomed = state.get(Family::Doomed, &keys::doomed(*pool, *chunk));
        if kept.get(&(*pool, *chunk)) != Some(&(0, 0)) || doomed.unwrap().is_some() {
            wrong.push(format!("{chunk} is listed as unreferenced and is not"));
        }
    }
    let number: Option<NumberRecord> = crate::engine::txn::load(
        state,
        Family::System,
        &keys::system(SystemKey::UnreferencedChunks),
    )
    .unwrap();
    let listed = listed.len() as u64;
    if number.unwrap_or_default().0 != listed {
        wrong.push(format!(
            "{number:?} unreferenced chunks are counted, {listed} are listed"
        ));
    }
    wrong
}
