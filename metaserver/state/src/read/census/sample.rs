//! A sample of chunks, and what refers to their bytes.
//!
//! This is priority sampling: a chunk's priority is its length divided by a pseudo-random fraction, and the highest
//! priorities stay. A few large chunks among millions of small ones are therefore not missed.

use super::holder::Holder;
use crate::format::records::{ChunkRecord, ExtentRecord, ExtentSource};
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::map::hash_of;
use quarry_common::wire::meta::usage::{Breakdown, scale};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A chunk is probed at one byte in each of this many equal slices, so its memory does not grow with its extents.
const PROBES: u64 = 1_024;

type Key = (PoolId, ChunkId);

/// A chunk in the sample.
pub(super) struct Probed {
    /// The pool that stores its bytes.
    pool: PoolId,
    len: u64,
    seed: u64,
    /// The bytes of its extents that the pass has not seen yet.
    unseen: u64,
    /// For each holder, a bitmap of the probes that it refers to.
    held: Box<[[u64; PROBES as usize / 64]; 4]>,
}

impl Probed {
    /// Records an extent.
    pub(super) fn mark(&mut self, bytes: Range<u64>, holder: Holder) {
        self.unseen = self.unseen.saturating_sub(bytes.end - bytes.start);
        let from = self.probes_before(bytes.start);
        let to = self.probes_before(bytes.end);
        for (index, word) in (0u64..).zip(&mut self.held[holder as usize]) {
            let below =
                |probe: u64| ((1u128 << probe.saturating_sub(index * 64).min(64)) - 1) as u64;
            *word |= below(to) & !below(from);
        }
    }

    /// A probe's place in its slice is pseudo-random, so that regular patterns of writes cause no bias.
    fn probes_before(&self, offset: u64) -> u64 {
        let position = offset.min(self.len) * PROBES;
        let slice = position / self.len;
        let probe = hash_of(ChunkId(self.seed ^ slice)) % self.len;
        slice + u64::from(probe < position % self.len)
    }

    /// Divides the probes.
    fn probes(&self) -> Breakdown {
        let mut taken = [0u64; PROBES as usize / 64];
        let [live, undelete, snapshots, garbage] = self.held.map(|words| {
            let mut count = 0;
            for (word, taken) in words.into_iter().zip(&mut taken) {
                count += u64::from((word & !*taken).count_ones());
                *taken |= word;
            }
            count
        });
        let rest = PROBES - live - undelete - snapshots - garbage;
        // Extents that went during the pass were mostly replaced, by chunks that are too new to be counted.
        let replaced = scale(self.unseen, PROBES, self.len).min(rest);
        let live = live + replaced;
        let rest = rest - replaced;
        let (overwritten, garbage) = match live + undelete + snapshots {
            0 => (0, PROBES),
            _ => (rest + garbage, 0),
        };
        Breakdown {
            live,
            undelete,
            snapshots,
            overwritten,
            garbage,
        }
    }
}

pub(super) struct Sample {
    len_max: usize,
    chunks: BTreeMap<Key, Probed>,
    by_priority: BTreeSet<(u64, Key)>,
    /// The highest priority that was left out. A shorter chunk in the sample stands for this many bytes.
    threshold: u64,
}

impl Sample {
    pub(super) fn new(len_max: usize) -> Sample {
        Sample {
            len_max,
            chunks: BTreeMap::new(),
            by_priority: BTreeSet::new(),
            threshold: 0,
        }
    }

    pub(super) fn offer(&mut self, key: Key, record: &ChunkRecord) {
        let len = u64::from(record.len);
        let seed = hash_of(key.1);
        let priority = (len << 32) / ((seed >> 32) + 1);
        if priority <= self.threshold {
            return;
        }
        let chunk = Probed {
            pool: record.forwarded_to().unwrap_or(key).0,
            len,
            seed,
            unseen: record.referenced,
            held: Box::default(),
        };
        self.chunks.insert(key, chunk);
        self.by_priority.insert((priority, key));
        if self.chunks.len() > self.len_max
            && let Some((lowest, key)) = self.by_priority.pop_first()
        {
            self.chunks.remove(&key);
            self.threshold = lowest;
        }
    }

    /// The extent's chunk and its range there, if the chunk is in the sample.
    pub(super) fn find(&mut self, extent: &ExtentRecord) -> Option<(&mut Probed, Range<u64>)> {
        let ExtentSource::Chunk {
            pool,
            chunk,
            offset,
        } = extent.source
        else {
            return None;
        };
        let start = u64::from(offset.0);
        Some((
            self.chunks.get_mut(&(pool, chunk))?,
            start..start.saturating_add(extent.len),
        ))
    }

    /// Whether any chunk was left out.
    pub(super) fn is_partial(&self) -> bool {
        self.threshold > 0
    }

    /// The estimated bytes of each pool, before erasure coding.
    pub(super) fn shares(&self) -> BTreeMap<PoolId, Breakdown> {
        let mut pools: BTreeMap<PoolId, Breakdown> = BTreeMap::new();
        for chunk in self.chunks.values() {
            let weight = chunk.len.max(self.threshold);
            *pools.entry(chunk.pool).or_default() += chunk.probes().scaled(weight, PROBES);
        }
        pools
    }
}
