//! Measures what a shard's chunks are kept for, in short steps and bounded memory.
//!
//! File sizes cannot answer that, because clones and snapshots share chunks and files have holes. A pass first reads
//! the chunk records, which give the bytes of each pool, and draws a sample of them. It then reads the extents of files
//! and snapshots to find what refers to each part of the sampled chunks, and divides the pool in those proportions.
//!
//! Each step may see a newer state, so that a long pass pins no old data in the store.

mod holder;
pub mod reclaimable;
mod sample;
#[cfg(test)]
mod tests;

use crate::engine::extent_scan::is_dead;
use crate::engine::txn::load;
use crate::format::history_records::HistoryRecord;
use crate::format::keys;
use crate::format::records::{ChunkRecord, ExtentRecord, Record};
use holder::{Holder, Lookup};
use quarry_common::Result;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::wire::meta::usage::{Breakdown, Usage};
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use sample::Sample;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The most chunks in the sample. The standard error of a share is then at most 0.4 % of the shard's bytes.
const SAMPLE_LEN: usize = 1 << 14;

#[derive(Clone, Copy)]
enum Phase {
    Chunks,
    Doomed,
    Unreferenced,
    Extents,
    History,
}

impl Phase {
    /// `Doomed` precedes `Unreferenced`, so that a chunk that changes lists meanwhile is not counted twice.
    const ALL: [Phase; 5] = [
        Phase::Chunks,
        Phase::Doomed,
        Phase::Unreferenced,
        Phase::Extents,
        Phase::History,
    ];

    /// The family and key prefix that it reads.
    fn records(self) -> (Family, Vec<u8>) {
        match self {
            Phase::Chunks => (Family::Chunks, Vec::new()),
            Phase::Doomed => (Family::Doomed, Vec::new()),
            Phase::Unreferenced => (Family::System, keys::unreferenced()),
            Phase::Extents => (Family::Extents, Vec::new()),
            Phase::History => {
                let prefix = keys::history_of(Family::Extents, &[]);
                (Family::History, prefix.expect("snapshots keep extents"))
            }
        }
    }
}

/// One pass over a shard.
pub struct Census {
    /// An index into [`Phase::ALL`], and the key at which that phase continues.
    phase: usize,
    resume_at: Option<Vec<u8>>,
    /// The bytes of each pool. All referenced chunks count as live until the sample divides them.
    pools: BTreeMap<PoolId, Breakdown>,
    sample: Sample,
}

impl Default for Census {
    fn default() -> Census {
        Census::sampling(SAMPLE_LEN)
    }
}

impl Census {
    fn sampling(chunks: usize) -> Census {
        Census {
            phase: 0,
            resume_at: None,
            pools: BTreeMap::new(),
            sample: Sample::new(chunks),
        }
    }

    /// Reads about `records` more records, and returns the result once the pass is complete.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn step(&mut self, state: &dyn KvRead, records: usize) -> Result<Option<Usage>> {
        let mut lookup = Lookup::new(state);
        let mut scanned = 0;
        while let Some(phase) = Phase::ALL.get(self.phase).copied() {
            let (family, prefix) = phase.records();
            let to = after_prefix(&prefix);
            let from = self.resume_at.take().unwrap_or(prefix);
            try_scan(state, family, &from, to.as_deref(), |key, value| {
                if scanned + lookup.reads >= records {
                    self.resume_at = Some(key.to_vec());
                    return Ok(ControlFlow::Break(()));
                }
                scanned += 1;
                match phase {
                    Phase::Chunks => self.chunk(key, value)?,
                    Phase::Doomed => self.listed(state, keys::parse_doomed(key)?)?,
                    Phase::Unreferenced => self.listed(state, keys::parse_unreferenced(key)?)?,
                    Phase::Extents => self.extent(&mut lookup, key, value)?,
                    Phase::History => self.snapshot_extent(value)?,
                }
                Ok(ControlFlow::Continue(()))
            })?;
            if self.resume_at.is_some() {
                return Ok(None);
            }
            self.phase += 1;
        }
        Ok(Some(self.result()))
    }

    fn chunk(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let id = keys::parse_chunk(key)?;
        let record = ChunkRecord::from_bytes(value)?;
        let pool = self.pools.entry(id.0).or_default();
        match record.references {
            0 => pool.garbage += u64::from(record.len_per_member()),
            _ => pool.live += u64::from(record.len_per_member()),
        }
        // Extents name the source of a conversion, so it stands for its target.
        if record.forwarded_to().is_some() || (record.references > 0 && !record.is_target()) {
            self.sample.offer(id, &record);
        }
        Ok(())
    }

    /// Counts the old replicas of a converted chunk, which only the lists of garbage collection show.
    fn listed(&mut self, state: &dyn KvRead, (pool, chunk): (PoolId, ChunkId)) -> Result<()> {
        let record: Option<ChunkRecord> = load(state, Family::Chunks, &keys::chunk(pool, chunk))?;
        if let Some(record) = record
            && record.references > 0
            && record.forwarded_to().is_some()
        {
            self.pools.entry(pool).or_default().garbage += u64::from(record.len);
        }
        Ok(())
    }

    fn extent(&mut self, lookup: &mut Lookup<'_>, key: &[u8], value: &[u8]) -> Result<()> {
        let extent = ExtentRecord::from_bytes(value)?;
        let Some((chunk, range)) = self.sample.find(&extent) else {
            return Ok(());
        };
        let (inode, offset) = keys::parse_extent(key)?;
        let holder = match lookup.inode(inode)? {
            Some(file) if !is_dead(&file.trims, offset.0, extent.modified_at) => {
                lookup.holder(inode, &file)?
            }
            _ => Holder::Garbage,
        };
        chunk.mark(range, holder);
        Ok(())
    }

    fn snapshot_extent(&mut self, value: &[u8]) -> Result<()> {
        if let Some(old) = HistoryRecord::from_bytes(value)?.value
            && let Some((chunk, range)) = self.sample.find(&ExtentRecord::from_bytes(&old)?)
        {
            chunk.mark(range, Holder::Snapshot);
        }
        Ok(())
    }

    fn result(&self) -> Usage {
        let mut pools = self.pools.clone();
        for (pool, shares) in self.sample.shares() {
            let bytes = pools.entry(pool).or_default();
            let divided = shares.scaled(bytes.live, shares.total());
            bytes.live -= divided.total();
            *bytes += divided;
        }
        Usage {
            pools,
            is_sampled: self.sample.is_partial(),
            ..Usage::default()
        }
    }
}
