//! Grants a session a range of chunk ids to write.

use crate::cluster::{copies, map_state};
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::OpResult;
use crate::format::refusal::Refusal;
use crate::sessions::session;
use quarry_common::ids::{ChunkId, KeyNumber, PoolId};
use quarry_common::limits::RANGE_CHUNKS_MAX;
use quarry_common::token::{Access, Capability};
use quarry_common::wire::meta::{OpReply, Range, RangeGrant};

/// Grants ids in this shard's slot. The leader, which has a clock, adds the capability's MAC and expiry to the reply.
///
/// # Errors
/// `Invalid` for a bad count, `NotFound` for an unknown pool, `TooFewDisks` if a group has too few members for a write
/// when the pool's first range is granted, `Overloaded` for too many ranges.
pub fn grant_range(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    pool_id: PoolId,
    count: u32,
) -> OpResult<OpReply> {
    session::check_open(txn, actor.session)?;
    if count == 0 || count > RANGE_CHUNKS_MAX {
        return Err(Refusal::InvalidChunkCount { count }.into());
    }
    if !map_state::topology(txn)?.pools.contains_key(&pool_id) {
        return Err(Refusal::PoolMissing { pool: pool_id }.into());
    }
    copies::use_pool(txn, pool_id)?;
    // Allocate one spare id, so that the mark at the end of a range is never the start of the next.
    let first = txn.new_chunk_ids(txn.shard().slot(), count + 1)?;
    session::add_range(txn, actor.session, pool_id, first, count)?;
    let capability = Capability {
        key: KeyNumber(0),
        access: Access::Write,
        pool: pool_id,
        first,
        last: ChunkId(first.0 + u64::from(count) - 1),
        expires_at: 0,
        mac: [0; 16],
    };
    Ok(OpReply::Range(RangeGrant {
        range: Range {
            pool: pool_id,
            first,
            count,
        },
        capability,
    }))
}
