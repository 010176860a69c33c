//! The ranges of chunk ids that a session may commit. Each has a mark, below which the session commits no new chunks.

use super::check_open;
use crate::engine::txn::Txn;
use crate::format::data_records::{Present, RangeRecord};
use crate::format::keys::{self, SessionKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use crate::format::refusal::Refusal;
use quarry_common::ids::{ChunkId, PoolId, SessionId};
use quarry_common::limits::OPEN_CHUNKS_MAX;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, read_all};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The limit on the ranges of one session. A range is dropped when its mark reaches its end.
pub const RANGES_MAX: usize = 256;

/// Gives the session a range.
///
/// # Errors
/// `Overloaded` if it has too many ranges whose marks have not reached their end.
pub fn add_range(
    txn: &mut Txn<'_>,
    session: SessionId,
    pool: PoolId,
    first: ChunkId,
    count: u32,
) -> OpResult<()> {
    if ranges(txn.state(), session).map_err(OpError::Broken)?.len() >= RANGES_MAX {
        let text = format!(
            "the session has {RANGES_MAX} ranges of chunk ids: use them up, and report their \
             marks when renewing the session"
        );
        return Err(OpError::refused(Code::Overloaded, text));
    }
    let record = RangeRecord { count, marked: 0 };
    txn.put(
        Family::Sessions,
        keys::session(session, SessionKey::Range(pool, first)),
        &record,
    );
    Ok(())
}

/// All ranges of a session, ascending.
fn ranges(state: &dyn KvRead, session: SessionId) -> Result<Vec<(PoolId, ChunkId, RangeRecord)>> {
    let prefix = keys::session_part_prefix(session, SessionKey::Range(PoolId(0), ChunkId(0)));
    let all = read_all(state, Family::Sessions, &prefix, |key, value| {
        let SessionKey::Range(pool, first) = keys::parse_session(key)?.1 else {
            return Ok(None);
        };
        Ok(Some((pool, first, RangeRecord::from_bytes(value)?)))
    })?;
    Ok(all.into_iter().flatten().collect())
}

/// The chunks that open sessions may still commit. Garbage collection deletes a chunk only if it is unreferenced and
/// outside this set, both in the same state. A chunk that has left the set never returns, because ids are granted only
/// once and marks only rise.
pub struct OpenRanges<'a> {
    state: &'a dyn KvRead,
    /// The ranges by first chunk id. Loaded on first use, in time linear in the sessions and ranges.
    ranges: OnceCell<BTreeMap<(PoolId, ChunkId), (SessionId, RangeRecord)>>,
}

impl<'a> OpenRanges<'a> {
    /// The ranges of all sessions in `state`.
    pub fn of(state: &'a dyn KvRead) -> OpenRanges<'a> {
        OpenRanges {
            state,
            ranges: OnceCell::new(),
        }
    }

    /// The state.
    pub fn state(&self) -> &'a dyn KvRead {
        self.state
    }

    /// Whether a live session may still commit the chunk.
    pub fn may_commit(&self, pool: PoolId, chunk: ChunkId) -> Result<bool> {
        let all = match self.ranges.get() {
            Some(all) => all,
            None => {
                let loaded = self.load()?;
                self.ranges.get_or_init(|| loaded)
            }
        };
        let below = all.range(..=(pool, chunk)).next_back();
        let Some(((in_pool, first), (session, range))) = below else {
            return Ok(false);
        };
        if *in_pool != pool {
            return Ok(false);
        }
        let at = chunk.0 - first.0;
        if at >= u64::from(range.count) {
            return Ok(false);
        }
        if at >= u64::from(range.marked) {
            return Ok(true);
        }
        let key = keys::session(*session, SessionKey::OpenChunk(pool, chunk));
        Ok(self.state.get(Family::Sessions, &key)?.is_some())
    }

    fn load(&self) -> Result<BTreeMap<(PoolId, ChunkId), (SessionId, RangeRecord)>> {
        let mut open = BTreeMap::new();
        for (session, _) in super::all(self.state)? {
            for (pool, first, range) in ranges(self.state, session)? {
                open.insert((pool, first), (session, range));
            }
        }
        Ok(open)
    }
}

/// The range that contains `chunk`, or ends just before it.
fn range_of(
    txn: &Txn<'_>,
    session: SessionId,
    pool: PoolId,
    chunk: ChunkId,
) -> OpResult<Option<(ChunkId, RangeRecord)>> {
    // A point read is far cheaper than a seek, and ranges do not overlap.
    if let Some(first) = txn.last_range.get().filter(|first| *first <= chunk) {
        let key = keys::session(session, SessionKey::Range(pool, first));
        let record: Option<RangeRecord> = txn.get(Family::Sessions, &key)?;
        if let Some(record) = record.filter(|record| chunk.0 - first.0 < u64::from(record.count)) {
            return Ok(Some((first, record)));
        }
    }
    let low = keys::session(session, SessionKey::Range(pool, ChunkId(0)));
    let high = keys::session(session, SessionKey::Range(pool, chunk));
    let found = txn.last_before::<RangeRecord>(Family::Sessions, &low, Bound::Included(&high))?;
    let Some((key, record)) = found else {
        return Ok(None);
    };
    match keys::parse_session(&key).map_err(OpError::Broken)? {
        (_, SessionKey::Range(_, first)) if chunk.0 - first.0 <= u64::from(record.count) => {
            txn.last_range.set(Some(first));
            Ok(Some((first, record)))
        }
        _ => Ok(None),
    }
}

fn is_open(txn: &Txn<'_>, session: SessionId, pool: PoolId, chunk: ChunkId) -> OpResult<bool> {
    Ok(txn
        .get_bytes(
            Family::Sessions,
            &keys::session(session, SessionKey::OpenChunk(pool, chunk)),
        )?
        .is_some())
}

/// Checks that the session may commit the chunk. The inner error is the refusal.
fn may_commit(
    txn: &Txn<'_>,
    session: SessionId,
    pool: PoolId,
    chunk: ChunkId,
) -> OpResult<std::result::Result<(), Refusal>> {
    Ok(match range_of(txn, session, pool, chunk)? {
        Some((first, range)) if chunk.0 - first.0 < u64::from(range.count) => {
            if chunk.0 - first.0 >= u64::from(range.marked) || is_open(txn, session, pool, chunk)? {
                Ok(())
            } else {
                Err(Refusal::ChunkBelowMark { pool, chunk })
            }
        }
        _ => Err(Refusal::ChunkOutsideRanges { pool, chunk }),
    })
}

/// Refuses with `BadReceipt` a chunk that the session may not commit.
pub fn check_own(txn: &Txn<'_>, session: SessionId, pool: PoolId, chunk: ChunkId) -> OpResult<()> {
    check_open(txn, session)?;
    Ok(may_commit(txn, session, pool, chunk)??)
}

/// Records that the session will commit no chunk below `marks`, except `open_chunks`. Marks only rise, and a chunk that
/// an earlier mark closed cannot be reopened, because garbage collection may have deleted it.
///
/// # Errors
/// `SessionLost`, `Malformed` for too many marks or open chunks.
pub fn mark(
    txn: &mut Txn<'_>,
    session: SessionId,
    marks: &[(PoolId, ChunkId)],
    open_chunks: &[(PoolId, ChunkId)],
) -> OpResult<()> {
    check_open(txn, session)?;
    if open_chunks.len() > OPEN_CHUNKS_MAX {
        let text = format!(
            "too many open chunks below marks: {}, the limit is {OPEN_CHUNKS_MAX}",
            open_chunks.len()
        );
        return Err(OpError::Refused(Error::malformed(text)));
    }
    if marks.len() > RANGES_MAX {
        let text = format!("too many marks: {}, the limit is {RANGES_MAX}", marks.len());
        return Err(OpError::Refused(Error::malformed(text)));
    }
    let mut still_open = BTreeSet::new();
    for (pool, chunk) in open_chunks {
        if may_commit(txn, session, *pool, *chunk)?.is_ok() {
            still_open.insert((*pool, *chunk));
        }
    }
    for (pool, chunk) in marks {
        if let Some((first, mut range)) = range_of(txn, session, *pool, *chunk)? {
            // The cast cannot truncate: the offset is at most the range's count.
            range.marked = range.marked.max((chunk.0 - first.0) as u32);
            txn.require(range.marked <= range.count, "a mark stays within its range")?;
            txn.put(
                Family::Sessions,
                keys::session(session, SessionKey::Range(*pool, first)),
                &range,
            );
        }
    }
    let prefix = keys::session_part_prefix(session, SessionKey::OpenChunk(PoolId(0), ChunkId(0)));
    let old = read_all(txn.state(), Family::Sessions, &prefix, |key, _| {
        Ok(key.to_vec())
    });
    for key in old.map_err(OpError::Broken)? {
        txn.delete(Family::Sessions, key);
    }
    for (pool, first, range) in ranges(txn.state(), session).map_err(OpError::Broken)? {
        let ids = |count: u32| (pool, first)..(pool, ChunkId(first.0 + u64::from(count)));
        if range.marked == range.count && still_open.range(ids(range.count)).next().is_none() {
            txn.delete(
                Family::Sessions,
                keys::session(session, SessionKey::Range(pool, first)),
            );
        }
        // Chunks at or above the mark are open anyway, and need no record.
        for (pool, chunk) in still_open.range(ids(range.marked)) {
            txn.put(
                Family::Sessions,
                keys::session(session, SessionKey::OpenChunk(*pool, *chunk)),
                &Present,
            );
        }
    }
    Ok(())
}
