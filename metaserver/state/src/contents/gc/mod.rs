//! Garbage collection. A chunk that is unreferenced and that no session can still commit is marked for deletion,
//! deleted by the disks, and then forgotten.
//!
//! Both conditions are checked when the command is applied, and once both hold they hold forever. Only the session that
//! owns the chunk's id range could reference it again. But either that session has ended, or the chunk is below its
//! mark, which only rises. So a decision to delete a chunk is final.
//!
//! The replicas of a converted chunk count as unreferenced. Its forwarding record outlives them, and is collected in a
//! second round when its last extent goes.

mod query;
mod queue;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use query::forgettable_since;
pub use query::{ChunkPage, due, forgettable, has_part, unreferenced};
#[doc(hidden)]
pub use queue::DeleteQueue;

use super::{chunks, conversion, rewrites};
use crate::cluster::map_state;
use crate::engine::txn::{Txn, load};
use crate::format::data_records::DoomedRecord;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{ChunkRecord, NumberRecord};
use crate::format::reply::Reply;
use crate::sessions::session::OpenRanges;
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::limits::GC_CHUNKS_MAX;
use quarry_common::map::{Row, Topology, pg_of};
use quarry_common::{Error, Result};
use quarry_metaserver_store::Family;
use std::collections::BTreeSet;

/// The status of a chunk for garbage collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkStatus {
    /// The chunk is referenced, and its bytes are not stored in another chunk.
    Referenced,
    /// A live session may still commit it.
    Open,
    /// The chunk is pending deletion.
    Doomed,
    /// This state never allocated the chunk's id. The chunk belongs to a newer state, of which this one is an older copy.
    NotGivenOut,
    /// None of the above: it may be marked for deletion.
    Nobodys,
}

/// The status of a chunk in the state that `open` was read from.
pub fn chunk_status(
    topology: &Topology,
    open: &OpenRanges<'_>,
    pool: PoolId,
    chunk: ChunkId,
) -> Result<ChunkStatus> {
    let state = open.state();
    let next = keys::system(SystemKey::NextChunk(chunk.slot()));
    let next: Option<NumberRecord> = load(state, Family::System, &next)?;
    if chunk.sequence() >= next.unwrap_or_default().0 || !topology.pools.contains_key(&pool) {
        return Ok(ChunkStatus::NotGivenOut);
    }
    if state
        .get(Family::Doomed, &keys::doomed(pool, chunk))?
        .is_some()
    {
        return Ok(ChunkStatus::Doomed);
    }
    let record: Option<ChunkRecord> = load(state, Family::Chunks, &keys::chunk(pool, chunk))?;
    if let Some(record) = record.filter(|record| record.references > 0) {
        let is_replaced = match record.forwarded_to() {
            Some(target) => conversion::is_stored_in(state, &record, target)?,
            None => false,
        };
        if !is_replaced {
            return Ok(ChunkStatus::Referenced);
        }
    }
    Ok(if open.may_commit(pool, chunk)? {
        ChunkStatus::Open
    } else {
        ChunkStatus::Nobodys
    })
}

/// `Doom`: marks those of `chunks` that are unreferenced and that no session can commit. The others have stopped being
/// candidates since they were proposed.
pub fn mark_for_deletion(txn: &mut Txn<'_>, chunks: &[(PoolId, ChunkId)]) -> OpResult<Reply> {
    let topology = map_state::topology(txn)?;
    let open = OpenRanges::of(txn.state());
    let mut garbage = BTreeSet::new();
    for (pool, chunk) in chunks.iter().take(GC_CHUNKS_MAX) {
        let chunk_status = chunk_status(&topology, &open, *pool, *chunk);
        if chunk_status.map_err(OpError::Broken)? == ChunkStatus::Nobodys {
            garbage.insert((*pool, *chunk));
        }
    }
    for (pool, chunk) in &garbage {
        txn.require(
            !chunks::find(txn, *pool, *chunk)?.is_some_and(|it| it.is_stored()),
            "a chunk whose bytes are referenced is never deleted",
        )?;
        let record = DoomedRecord {
            at: txn.version(),
            gone_from: Vec::new(),
        };
        txn.put(Family::Doomed, keys::doomed(*pool, *chunk), &record);
        chunks::unlist(txn, *pool, *chunk)?;
        rewrites::forget(txn, (*pool, *chunk))?;
    }
    let doomed = garbage.len() as u32;
    count_doomed(txn, i64::from(doomed))?;
    Ok(Reply::Doomed(doomed))
}

/// `Gone`: records that a disk does not store these pending deletes, and forgets those that all present members have
/// confirmed. Without a disk, it only repeats that check. A replica on a disk that returns later is collected anew.
pub fn gone(
    txn: &mut Txn<'_>,
    disk: Option<DiskId>,
    chunks: &[(PoolId, ChunkId)],
) -> OpResult<Reply> {
    let topology = map_state::topology(txn)?;
    let mut forgotten = 0;
    for (pool, chunk) in chunks.iter().take(GC_CHUNKS_MAX) {
        let key = keys::doomed(*pool, *chunk);
        let Some(mut record) = txn.get::<DoomedRecord>(Family::Doomed, &key)? else {
            continue;
        };
        if let Some(disk) = disk.filter(|disk| !record.gone_from.contains(disk)) {
            record.gone_from.push(disk);
            txn.put(Family::Doomed, key.clone(), &record);
        }
        let Some(in_pool) = topology.pools.get(pool) else {
            continue;
        };
        let row = map_state::row(txn, *pool, pg_of(*chunk, in_pool.pg_count))?;
        if is_gone(&row, &record) {
            chunks::forget(txn, *pool, *chunk)?;
            txn.delete(Family::Doomed, key);
            forgotten += 1;
        }
    }
    count_doomed(txn, -i64::from(forgotten))?;
    Ok(Reply::Forgotten(forgotten))
}

/// Whether every present member has confirmed the deletion. A group without members confirms nothing.
fn is_gone(row: &Row, record: &DoomedRecord) -> bool {
    row.present() > 0 && row.chain().all(|disk| record.gone_from.contains(&disk))
}

fn count_doomed(txn: &mut Txn<'_>, change: i64) -> OpResult<()> {
    if change == 0 {
        return Ok(());
    }
    let count = txn.number(SystemKey::DoomedChunks)?;
    let wrong = || {
        OpError::Broken(Error::bug(
            "the count of chunks pending deletion is negative",
        ))
    };
    let count = count.checked_add_signed(change).ok_or_else(wrong)?;
    txn.set_number(SystemKey::DoomedChunks, count);
    Ok(())
}
