//! Conversion of chunks between replicas and erasure-coded fragments.
//!
//! Extents keep naming the chunk that was written, the *source*. A conversion turns the source's record into a
//! forwarding record, so every file, clone and snapshot switches at once and no inode changes. The chunk that stores
//! the bytes from then on, the *target*, has a record of its own with one reference, which the source holds. A further
//! conversion repoints the source and releases the old target, so a target is never forwarded itself.

mod convert;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod totals;

pub use convert::{Conversion, Target, convert};
pub use totals::{Totals, TotalsRecord, totals};

use super::chunks;
use crate::engine::txn::{Txn, load};
use crate::format::keys;
use crate::format::op_error::OpResult;
use crate::format::records::{ChunkRecord, Storage};
use quarry_common::Result;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_metaserver_store::{Family, KvRead};

/// Where the bytes of a source are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    /// The chunk that stores them: the source itself, or its target.
    pub stored: (PoolId, ChunkId),
    /// The length of the source's bytes.
    pub len: u32,
    /// The CRC of the source's bytes.
    pub crc: Crc,
    /// Whether they are erasure-coded.
    pub is_coded: bool,
    /// The extents that refer to the source.
    pub references: u64,
    /// The bytes of those extents.
    pub referenced: u64,
}

/// The location of a chunk that extents name. `None` if the state knows no such source.
pub fn locate(state: &dyn KvRead, source: (PoolId, ChunkId)) -> Result<Option<Location>> {
    let Some(record) = record_of(state, source)?.filter(|record| !record.is_target()) else {
        return Ok(None);
    };
    let target = match record.forwarded_to() {
        Some(target) => record_of(state, target)?,
        None => None,
    };
    Ok(Some(Location {
        stored: record.forwarded_to().unwrap_or(source),
        len: record.len,
        crc: record.crc,
        is_coded: target.is_some_and(|target| matches!(target.storage, Storage::Fragments { .. })),
        references: record.references,
        referenced: record.referenced,
    }))
}

/// Resolves the forwarding of many chunks. It reads no chunk record in a shard that has never converted one.
pub(crate) struct Resolver<'a>(Option<&'a dyn KvRead>);

impl<'a> Resolver<'a> {
    pub(crate) fn new(state: &'a dyn KvRead) -> Result<Resolver<'a>> {
        Ok(Resolver(totals::has_converted(state)?.then_some(state)))
    }

    /// The chunk that stores the bytes of `source`.
    pub(crate) fn stored(&self, source: (PoolId, ChunkId)) -> Result<(PoolId, ChunkId)> {
        let Some(state) = self.0 else {
            return Ok(source);
        };
        let target = record_of(state, source)?.and_then(|record| record.forwarded_to());
        Ok(target.unwrap_or(source))
    }
}

/// Whether `target` is kept, and has the bytes of `source`. The source's own replicas are deleted only then.
pub(crate) fn is_stored_in(
    state: &dyn KvRead,
    source: &ChunkRecord,
    target: (PoolId, ChunkId),
) -> Result<bool> {
    Ok(record_of(state, target)?.is_some_and(|target| {
        target.is_stored() && (target.len, target.crc) == (source.len, source.crc)
    }))
}

/// Drops a source's reference to its target, which becomes garbage. A target that a damaged state has lost, or counts
/// no reference to, is left to `quarry fsck`.
pub(crate) fn release(txn: &mut Txn<'_>, (pool, chunk): (PoolId, ChunkId)) -> OpResult<()> {
    let Some(target) = chunks::find(txn, pool, chunk)?.filter(ChunkRecord::is_stored) else {
        return Ok(());
    };
    totals::subtract(txn, pool, &target)?;
    let bytes = target.referenced.min(target.len.into()).cast_signed();
    chunks::refer(txn, pool, chunk, -1, -bytes)
}

fn record_of(state: &dyn KvRead, (pool, chunk): (PoolId, ChunkId)) -> Result<Option<ChunkRecord>> {
    load(state, Family::Chunks, &keys::chunk(pool, chunk))
}
