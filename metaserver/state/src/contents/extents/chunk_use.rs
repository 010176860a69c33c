//! How one window of a file uses its chunks: which of them it shares, and which are mostly dead.
//!
//! Both follow from a chunk's count of referenced bytes, which includes other files and the history of snapshots.

use crate::engine::txn::load;
use crate::format::keys;
use crate::format::records::{ChunkRecord, ExtentRecord, ExtentSource};
use quarry_common::Result;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_metaserver_store::{Family, KvRead};
use std::collections::BTreeMap;

/// Fewer dead bytes than this do not make a chunk worth rewriting.
const DEAD_LEN_MIN: u64 = 16 << 10;

/// Returns whether a chunk is still in use, but at least half of it is dead.
pub(super) fn is_mostly_dead(chunk: &ChunkRecord) -> bool {
    let dead = u64::from(chunk.len).saturating_sub(chunk.referenced);
    chunk.referenced > 0 && dead >= chunk.referenced.max(DEAD_LEN_MIN)
}

/// The property of a chunk that affects merging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkUse {
    /// Something outside the window refers to it, so rewriting the window's part would free nothing.
    Shared,
    /// Only the window refers to it, and rewriting that part would free this many more bytes than it writes.
    MostlyDead(u64),
}

/// The shared and the mostly dead chunks of one window.
#[derive(Debug, Default)]
pub(crate) struct ChunkUses(pub BTreeMap<(PoolId, ChunkId), ChunkUse>);

impl ChunkUses {
    /// Looks up the chunks of a window's extents.
    pub fn of(state: &dyn KvRead, window: &[(u64, ExtentRecord)]) -> Result<ChunkUses> {
        let mut used: BTreeMap<(PoolId, ChunkId), u64> = BTreeMap::new();
        for (_, extent) in window {
            if let Some(chunk) = chunk_of(extent) {
                *used.entry(chunk).or_default() += extent.len;
            }
        }
        let mut uses = BTreeMap::new();
        for ((pool, chunk), here) in used {
            let key = keys::chunk(pool, chunk);
            let Some(record) = load::<ChunkRecord>(state, Family::Chunks, &key)? else {
                continue;
            };
            if record.referenced > here {
                uses.insert((pool, chunk), ChunkUse::Shared);
            } else if is_mostly_dead(&record) {
                let dead = u64::from(record.len) - record.referenced;
                uses.insert((pool, chunk), ChunkUse::MostlyDead(dead));
            }
        }
        Ok(ChunkUses(uses))
    }

    /// Returns whether the chunk of an extent is shared or mostly dead.
    pub fn get(&self, extent: &ExtentRecord) -> Option<ChunkUse> {
        self.0.get(&chunk_of(extent)?).copied()
    }

    /// Returns the bytes that rewriting the mostly dead chunks would free.
    pub fn dead_len(&self) -> u64 {
        let dead = self.0.values().map(|chunk| match chunk {
            ChunkUse::MostlyDead(len) => *len,
            ChunkUse::Shared => 0,
        });
        dead.sum()
    }
}

fn chunk_of(extent: &ExtentRecord) -> Option<(PoolId, ChunkId)> {
    match extent.source {
        ExtentSource::Chunk { pool, chunk, .. } => Some((pool, chunk)),
        ExtentSource::Inline(_) => None,
    }
}
