//! Lists one shard's referenced chunks of a placement group.

use super::rewrites;
use crate::cluster::recovery;
use crate::format::keys;
use crate::format::records::{ChunkRecord, Record};
use quarry_common::ids::{ChunkId, PgId, PoolId};
use quarry_common::wire::meta::CodedChunk;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, try_scan};
use std::ops::ControlFlow;

/// The limit on the records scanned for one page, which takes a few milliseconds. Each fragment counts as a record.
const GROUP_PAGE: usize = 8_192;

/// The referenced chunks of one page in the order of the state, and the chunk at which the next page begins.
pub type GroupPage = (Vec<CodedChunk>, Option<ChunkId>);

/// One page of a group's referenced chunks in one shard, starting at `from`.
///
/// # Errors
/// `Invalid` for a chunk of another group.
pub fn group_chunks(
    state: &dyn KvRead,
    pool: PoolId,
    group: (PgId, u32),
    from: Option<ChunkId>,
) -> Result<GroupPage> {
    page(state, pool, group, from, |_, record| Ok(record.is_stored()))
}

/// [`group_chunks`], and the fragments that may be retained for a checkpoint. Retained replicas need no entry, because
/// backfill copies all that its sources have.
#[doc(hidden)]
pub fn chunks_to_repair(
    state: &dyn KvRead,
    pool: PoolId,
    group: (PgId, u32),
    from: Option<ChunkId>,
) -> Result<GroupPage> {
    // The lost history may have deleted chunks that were rewritten before a restore.
    let restored_at = recovery::last_restore(state)?.map(|restore| restore.incarnation.restored_at);
    page(state, pool, group, from, |chunk, record| {
        let is_coded = !record.fragment_crcs().is_empty();
        Ok(record.is_stored()
            || (is_coded && rewrites::needed_before(state, (pool, chunk))? > restored_at))
    })
}

fn page(
    state: &dyn KvRead,
    pool: PoolId,
    (pg, pg_count): (PgId, u32),
    from: Option<ChunkId>,
    is_wanted: impl Fn(ChunkId, &ChunkRecord) -> Result<bool>,
) -> Result<GroupPage> {
    let (first, end) = keys::chunks_of_pg(pool, pg, pg_count);
    let start = from.map_or(first.clone(), |chunk| keys::chunk(pool, chunk));
    if start < first || end.as_ref().is_some_and(|end| start >= *end) {
        let text = format!(
            "a page of placement group {pool}.{pg} cannot start at a chunk of another group"
        );
        return Err(Error::new(Code::Invalid, text));
    }
    let mut chunks = Vec::new();
    let mut seen = 0;
    let mut next = None;
    try_scan(
        state,
        Family::Chunks,
        &start,
        end.as_deref(),
        |key, value| {
            let (_, chunk) = keys::parse_chunk(key)?;
            if seen >= GROUP_PAGE {
                next = Some(chunk);
                return Ok(ControlFlow::Break(()));
            }
            let record = ChunkRecord::from_bytes(value)?;
            seen += 1 + record.fragment_crcs().len();
            chunks.extend(is_wanted(chunk, &record)?.then(|| entry(chunk, &record)));
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok((chunks, next))
}

/// The entry of a chunk in a listing, unless its members need not have it: it is unreferenced or was converted.
pub fn listed(chunk: ChunkId, record: &ChunkRecord) -> Option<CodedChunk> {
    record.is_stored().then(|| entry(chunk, record))
}

fn entry(chunk: ChunkId, record: &ChunkRecord) -> CodedChunk {
    CodedChunk {
        chunk,
        len: record.len,
        crc: record.crc,
        fragment_crcs: record.fragment_crcs().to_vec(),
    }
}
