//! Measures the bytes of a shard that will leave the disks without any further decision.

use crate::serve::lookup;
use quarry_common::Result;
use quarry_common::ids::{ChunkId, InodeId, PoolId, Version};
use quarry_metaserver_state::contents::{gc, rewrites};
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::data_records::DoomedRecord;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::records::{ChunkRecord, InodeRecord, Record};
use quarry_metaserver_store::{Family, KvRead, try_scan};
use std::collections::HashSet;
use std::ops::ControlFlow;

/// The limit on the records read from each list, which keeps a measurement below a second.
const RECORDS_MAX: usize = 20_000;

/// The committed length of a chunk, unless the state has no record of it.
pub(super) fn chunk_len(
    state: &dyn KvRead,
    (pool, chunk): (PoolId, ChunkId),
) -> Result<Option<u64>> {
    let record: Option<ChunkRecord> = load(state, Family::Chunks, &keys::chunk(pool, chunk))?;
    Ok(record.map(|record| record.len.into()))
}

/// Returns the bytes in orphans that are not `open`, in unreferenced chunks and in pending deletes, up to `wanted`.
/// Chunks that a restore may need count only `with_retained`.
///
/// A backlog that is too long to measure counts as enough, because purging too little is the lesser harm.
pub(super) fn measure(
    state: &dyn KvRead,
    open: &HashSet<InodeId>,
    wanted: u64,
    with_retained: bool,
) -> Result<u64> {
    let is_open = |inode: InodeId| open.contains(&inode);
    let first = &mut keys::orphans();
    let orphans = lookup::orphans(state, first, Version(u64::MAX), &is_open, RECORDS_MAX)?;
    let mut chunks = Vec::new();
    let mut scanned = 0;
    try_scan(state, Family::Doomed, &[], None, |key, value| {
        // A chunk that some disk has deleted may wait for ever for another one.
        if DoomedRecord::from_bytes(value)?.gone_from.is_empty() {
            chunks.push(keys::parse_doomed(key)?);
        }
        scanned += 1;
        Ok(if scanned < RECORDS_MAX {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    let mut from = None;
    let mut listed = chunks.len();
    while listed < RECORDS_MAX {
        let page = gc::unreferenced(state, from)?;
        listed += page.chunks.len();
        for chunk in page.chunks {
            if with_retained || rewrites::needed_before(state, chunk)?.is_none() {
                chunks.push(chunk);
            }
        }
        from = page.next;
        if from.is_none() {
            break;
        }
    }
    if orphans.len() + chunks.len() >= RECORDS_MAX {
        return Ok(wanted);
    }
    let mut bytes = 0u64;
    for chunk in chunks {
        bytes += chunk_len(state, chunk)?.unwrap_or(0);
    }
    for inode in orphans {
        let record: Option<InodeRecord> = load(state, Family::Inodes, &keys::inode(inode))?;
        bytes = bytes.saturating_add(record.map_or(0, |record| record.stored));
    }
    Ok(bytes.min(wanted))
}
