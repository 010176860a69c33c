//! Records which chunks a conversion or a merge has replaced, from feature level 3 on.
//!
//! Such a chunk is garbage in this state, but an older copy of the state needs it for a file that has not changed. The
//! leader therefore retains it while such a copy may be restored. A rewrite stops counting when a client overwrites or
//! deletes the data, so a file that is written constantly accumulates no old copies.

#[cfg(test)]
mod tests;

use super::chunks;
use crate::engine::txn::{Txn, load};
use crate::format::keys;
use crate::format::op_error::OpResult;
use crate::format::records::{ChunkRecord, Record};
use quarry_common::Result;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const PREFIX: &[u8] = b"rewritten/";

/// The limit on the rewrites in one record. More are combined into one that always counts.
const REWRITES_MAX: usize = 32;

/// The limit on the successors that are examined for one chunk. Beyond it, the data counts as unchanged.
const SUCCESSORS_MAX: usize = 128;

type Chunk = (PoolId, ChunkId);

/// `system`: the rewrites of a chunk that has not been marked for deletion since.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewritesRecord(Vec<Rewrite>);

impl Record for RewritesRecord {
    const WHAT: &'static str = "the rewrites of a chunk";
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Rewrite {
    at: Nanos,
    /// The chunk that the extents name afterwards. A conversion leaves that as it was.
    successor: Chunk,
    /// The bytes of extents that moved to the successor.
    moved: u64,
    /// The data is unchanged while this many bytes of the successor are in use.
    live_min: u64,
}

/// The data that a merge moved out of one chunk.
#[derive(Debug, Default)]
pub(crate) struct Moved {
    pub len: u64,
    pub is_in_snapshot: bool,
}

fn key((pool, chunk): Chunk) -> Vec<u8> {
    [PREFIX, &keys::chunk(pool, chunk)[..]].concat()
}

fn rewrites_of(state: &dyn KvRead, chunk: Chunk) -> Result<Vec<Rewrite>> {
    let record: Option<RewritesRecord> = load(state, Family::System, &key(chunk))?;
    Ok(record.unwrap_or_default().0)
}

fn add(txn: &mut Txn<'_>, chunk: Chunk, mut rewrite: Rewrite) -> OpResult<()> {
    if txn.level() < FeatureLevel::V3 {
        return Ok(());
    }
    let mut record: RewritesRecord = txn.get(Family::System, &key(chunk))?.unwrap_or_default();
    if record.0.len() >= REWRITES_MAX {
        rewrite.moved += record.0.drain(..).map(|earlier| earlier.moved).sum::<u64>();
        rewrite.live_min = 0;
    }
    record.0.push(rewrite);
    txn.put(Family::System, key(chunk), &record);
    Ok(())
}

/// Records that the bytes of `source` are no longer stored in `from`.
pub(crate) fn note_conversion(txn: &mut Txn<'_>, source: Chunk, from: Chunk) -> OpResult<()> {
    // Several files may use different parts of the source.
    let rewrite = Rewrite {
        at: txn.time(),
        successor: source,
        moved: 0,
        live_min: 1,
    };
    add(txn, from, rewrite)
}

/// Records a merge into `successor`, whose references have been counted.
pub(crate) fn note_merge(
    txn: &mut Txn<'_>,
    successor: Chunk,
    sources: BTreeMap<Chunk, Moved>,
) -> OpResult<()> {
    let live = chunks::find(txn, successor.0, successor.1)?.map_or(0, |record| record.referenced);
    for (source, moved) in sources {
        let rewrite = Rewrite {
            at: txn.time(),
            successor,
            moved: moved.len,
            // A snapshot keeps its part of the successor unchanged, whatever happens to the rest.
            live_min: if moved.is_in_snapshot { 1 } else { live },
        };
        // A source whose replicas are pending delete can be forgotten at any time, which releases its target.
        if let Some(target) =
            chunks::find(txn, source.0, source.1)?.and_then(|record| record.forwarded_to())
        {
            add(txn, target, rewrite.clone())?;
        }
        add(txn, source, rewrite)?;
    }
    Ok(())
}

/// Removes the record of a chunk that is being deleted.
pub(crate) fn forget(txn: &mut Txn<'_>, chunk: Chunk) -> OpResult<()> {
    if txn.get_bytes(Family::System, &key(chunk))?.is_some() {
        txn.delete(Family::System, key(chunk));
    }
    Ok(())
}

/// The time before which copies of the state need `chunk` for data that is still unchanged, if any do.
pub fn needed_before(state: &dyn KvRead, chunk: Chunk) -> Result<Option<Nanos>> {
    let mut budget = SUCCESSORS_MAX;
    for rewrite in rewrites_of(state, chunk)?.iter().rev() {
        if is_unchanged(state, rewrite, &mut budget)? {
            return Ok(Some(rewrite.at));
        }
    }
    Ok(None)
}

/// Whether enough of the successor is referenced, or was merged further and is unchanged there.
fn is_unchanged(state: &dyn KvRead, rewrite: &Rewrite, budget: &mut usize) -> Result<bool> {
    let (pool, chunk) = rewrite.successor;
    let record: Option<ChunkRecord> = load(state, Family::Chunks, &keys::chunk(pool, chunk))?;
    let mut live = record.map_or(0, |record| record.referenced);
    if live >= rewrite.live_min || *budget == 0 {
        return Ok(true);
    }
    *budget -= 1;
    for next in rewrites_of(state, rewrite.successor)? {
        if next.moved > 0 && is_unchanged(state, &next, budget)? {
            live += next.moved;
        }
    }
    Ok(live >= rewrite.live_min)
}
