//! Lists one shard's referenced chunks of a placement group.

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

/// One page of the chunks that one state refers to in a group, from `from` on.
///
/// # Errors
/// `Invalid` for a chunk of another group.
pub fn group_chunks(
    state: &dyn KvRead,
    pool: PoolId,
    (pg, pg_count): (PgId, u32),
    from: Option<ChunkId>,
) -> Result<GroupPage> {
    let (first, end) = keys::chunks_of_pg(pool, pg, pg_count);
    let start = from.map_or(first.clone(), |chunk| keys::chunk(pool, chunk));
    if start < first || end.as_ref().is_some_and(|end| start >= *end) {
        let text = format!(
            "a page of placement group {pool}.{pg} cannot start at a chunk of another group"
        );
        return Err(Error::new(Code::Invalid, text));
    }
    let (mut chunks, mut seen, mut next) = (Vec::new(), 0, None);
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
            chunks.extend(listed(chunk, &record));
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok((chunks, next))
}

/// The entry of a chunk in a listing, unless its members need not have it: it is unreferenced or was converted.
pub fn listed(chunk: ChunkId, record: &ChunkRecord) -> Option<CodedChunk> {
    record.is_stored().then(|| CodedChunk {
        chunk,
        len: record.len,
        crc: record.crc,
        fragment_crcs: record.fragment_crcs().to_vec(),
    })
}
