//! Selects the chunks and segments that a scrub verifies in one step.
//!
//! Chunks and segments share one order, so that a single number is the scrubber's position: a chunk's order is its
//! hash with the bits reversed, and a segment's is its id with the bits reversed.

use crate::disk::Disk;
use crate::disk::format::name::ChunkName;
use crate::disk::format::segment_format::SegmentId;
use crate::disk::index::Brief;
use quarry_common::Result;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::wire::meta::CommittedChunk;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// A batch ends after this many bytes, which bounds the work that is repeated after a restart.
const BATCH_LEN: u64 = 256 << 20;

/// The minimum cost of a chunk in bytes, which limits a batch to 4,096 chunks.
const CHUNK_COST_MIN: u64 = 64 << 10;

/// The chunks and segments of a disk in a range of orders.
#[derive(Debug, Default)]
pub struct Batch {
    /// The last order that the batch covers.
    pub last: u64,
    /// The segments with live records.
    pub segments: Vec<SegmentId>,
    chunks: BTreeMap<ChunkName, Brief>,
}

impl Batch {
    /// The chunks that have a file of their own.
    pub fn files(&self) -> impl Iterator<Item = ChunkName> {
        let files = self.chunks.iter().filter(|(_, brief)| !brief.small);
        files.map(|(name, _)| *name)
    }

    /// Whether the index lists a sealed chunk with exactly this length and CRC.
    pub fn lists(&self, pool: PoolId, committed: &CommittedChunk) -> bool {
        let chunk = committed.chunk;
        let found = self.chunks.get(&ChunkName { pool, chunk });
        found.is_some_and(|brief| (brief.len, brief.crc) == (committed.len, committed.crc))
    }
}

enum Item {
    Chunk(ChunkName, Brief),
    Segment(SegmentId),
}

impl Disk {
    /// The first batch of a range of orders. Blocks.
    ///
    /// # Errors
    /// Index errors; `DiskFailed`.
    pub(crate) fn scrub_batch(
        &self,
        pools: &[PoolId],
        orders: RangeInclusive<u64>,
    ) -> Result<Batch> {
        let shared = &self.0.shared;
        shared.check_in_place()?;
        shared.health.check()?;
        let mut items = Vec::new();
        for pool in pools {
            let mut total = 0;
            for listed in shared.index.group(*pool, orders.clone(), (0, ChunkId(0))) {
                let (name, brief) = listed?;
                let cost = u64::from(brief.len).max(CHUNK_COST_MIN);
                items.push((name.order(), cost, Item::Chunk(name, brief)));
                total += cost;
                if total >= BATCH_LEN {
                    break;
                }
            }
        }
        for (segment, state) in shared.index.segments() {
            let order = u64::from(segment.0).reverse_bits();
            if state.live > 0 && orders.contains(&order) {
                items.push((order, state.read_until, Item::Segment(segment)));
            }
        }
        items.sort_by_key(|(order, ..)| *order);
        let mut batch = Batch {
            last: *orders.end(),
            ..Batch::default()
        };
        let mut total = 0;
        for (order, cost, item) in items {
            if order > batch.last {
                break;
            }
            match item {
                Item::Chunk(name, brief) => drop(batch.chunks.insert(name, brief)),
                Item::Segment(segment) => batch.segments.push(segment),
            }
            total += cost;
            if total >= BATCH_LEN {
                batch.last = order;
            }
        }
        Ok(batch)
    }
}
