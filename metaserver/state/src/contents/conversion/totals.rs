//! Counts the erasure-coded chunks of a shard, from which the space saved is reported.

use crate::engine::txn::{Txn, load};
use crate::format::op_error::OpResult;
use crate::format::records::{ChunkRecord, Record, Storage};
use quarry_common::Result;
use quarry_common::ids::PoolId;
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const KEY: &[u8] = b"converted";

/// The referenced chunks of an erasure pool in one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// The number of chunks.
    pub chunks: u64,
    /// The original bytes of the chunks.
    pub bytes: u64,
    /// The bytes of all their fragments.
    pub fragment_bytes: u64,
}

/// `system`: the totals of each erasure pool. The first conversion creates the record, and it is never removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TotalsRecord {
    /// The totals by pool.
    pub pools: BTreeMap<PoolId, Totals>,
}

impl Record for TotalsRecord {
    const WHAT: &'static str = "the totals of erasure-coded chunks";
}

/// The totals of an erasure pool in this shard.
pub fn totals(state: &dyn KvRead, pool: PoolId) -> Result<Totals> {
    let record: TotalsRecord = load(state, Family::System, KEY)?.unwrap_or_default();
    Ok(record.pools.get(&pool).copied().unwrap_or_default())
}

/// Whether this shard has ever converted a chunk.
pub(super) fn has_converted(state: &dyn KvRead) -> Result<bool> {
    Ok(state.get(Family::System, KEY)?.is_some())
}

pub(super) fn add(txn: &mut Txn<'_>, pool: PoolId, target: &ChunkRecord) -> OpResult<()> {
    update(txn, pool, target, u64::saturating_add)
}

pub(super) fn subtract(txn: &mut Txn<'_>, pool: PoolId, target: &ChunkRecord) -> OpResult<()> {
    update(txn, pool, target, u64::saturating_sub)
}

fn update(
    txn: &mut Txn<'_>,
    pool: PoolId,
    target: &ChunkRecord,
    change: fn(u64, u64) -> u64,
) -> OpResult<()> {
    let Storage::Fragments { len, crcs } = &target.storage else {
        return Ok(());
    };
    let mut record: TotalsRecord = txn.get(Family::System, KEY)?.unwrap_or_default();
    let totals = record.pools.entry(pool).or_default();
    totals.chunks = change(totals.chunks, 1);
    totals.bytes = change(totals.bytes, target.len.into());
    totals.fragment_bytes = change(totals.fragment_bytes, u64::from(*len) * crcs.len() as u64);
    txn.put(Family::System, KEY.to_vec(), &record);
    Ok(())
}
