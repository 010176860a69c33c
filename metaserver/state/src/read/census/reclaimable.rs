//! Measures how much space some disks would gain without a shard's retained chunks and deleted files.
//!
//! A deleted file frees nothing if it is open, has another name, is in a snapshot, or lies on other disks.

use super::holder::{Holder, Lookup};
use crate::contents::{gc, rewrites};
use crate::engine::history::Holders;
use crate::engine::txn::{Txn, load};
use crate::format::keys;
use crate::format::records::{
    ChunkRecord, DentryRecord, ExtentRecord, ExtentSource, InodeRecord, Record,
};
use crate::format::removed_record::RemovedRecord;
use crate::namespace::{retired_directories, spanning_trees};
use quarry_common::Result;
use quarry_common::ids::{ChunkId, DiskId, InodeId, PoolId};
use quarry_common::map::{ClusterMap, Row};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

/// The limit on the deleted entries of a page, which must fit into a message.
const ENTRIES_MAX: usize = 1_000;

/// A page ends after about this many records. Of a larger file or tree, the rest counts in full.
const RECORDS_MAX: usize = 20_000;

/// The start of the names under which clients keep the parts of resumable uploads.
const PART_PREFIX: &[u8] = b".quarry-released-part-";

type Chunk = (PoolId, ChunkId);

/// The start of a page. A survey reads the parts of uploads, then the retained chunks, and then the deleted entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cursor {
    /// In the list of unreferenced chunks.
    Retained(Option<Chunk>),
    /// At this key of the list of expiries.
    Deleted(Vec<u8>),
    /// At this key among the parts of uploads, from feature level 5 on. Below that they count as deleted entries.
    #[doc(hidden)]
    Parts(Vec<u8>),
}

impl Cursor {
    /// The start of a survey.
    #[doc(hidden)]
    pub fn first(level: FeatureLevel) -> Cursor {
        if level >= FeatureLevel::V5 {
            Cursor::Parts(keys::expiries())
        } else {
            Cursor::Retained(None)
        }
    }
}

/// Items that would free space, each with its bytes on the disks in question.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Page {
    /// Chunks that a restore may need, by the time since they were converted or merged.
    pub retained: Vec<(Duration, u64)>,
    /// Deleted entries, by their keys in the list of expiries. The keys sort by expiry time.
    pub deleted: Vec<(Vec<u8>, u64)>,
    /// The next page, if any.
    pub next: Option<Cursor>,
}

/// The question of how to free space on `disks`.
pub struct Query<'a> {
    /// One view of the shard.
    pub state: &'a dyn KvRead,
    /// The cluster map.
    pub map: &'a ClusterMap,
    /// The disks that lack space.
    pub disks: &'a BTreeSet<DiskId>,
    /// Whether a session has a file open.
    pub is_open: &'a dyn Fn(InodeId) -> bool,
    /// The shard's time.
    pub now: Nanos,
}

/// The extents that would go with one deleted entry.
#[derive(Default)]
struct Contents {
    /// The bytes that they refer to in each chunk.
    chunks: BTreeMap<Chunk, u64>,
    /// The records and the bytes of files that were examined.
    records: usize,
    examined: u64,
}

/// Returns `bytes * part / whole`, rounded up.
fn share(bytes: u64, part: u64, whole: u64) -> u64 {
    let exact = (u128::from(bytes) * u128::from(part)).div_ceil(whole.max(1).into());
    u64::try_from(exact).unwrap_or(u64::MAX)
}

impl Query<'_> {
    /// Reads one page.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn page(&self, from: &Cursor) -> Result<Page> {
        match from {
            Cursor::Retained(from) => self.retained(*from),
            Cursor::Deleted(from) => self.deleted(from, false),
            Cursor::Parts(from) => {
                let mut page = self.deleted(from, true)?;
                page.next = Some(match page.next {
                    Some(Cursor::Deleted(next)) => Cursor::Parts(next),
                    _ => Cursor::Retained(None),
                });
                Ok(page)
            }
        }
    }

    fn retained(&self, from: Option<Chunk>) -> Result<Page> {
        let listed = gc::unreferenced(self.state, from)?;
        let mut page = Page::default();
        for chunk in listed.chunks {
            let members = self.members(chunk);
            if members > 0
                && let Some(time) = rewrites::needed_before(self.state, chunk)?
                && let Some(record) = self.record(chunk)?
            {
                let len = match record.forwarded_to() {
                    Some(_) => record.len,
                    None => record.len_per_member(),
                };
                page.retained
                    .push((self.now.since(time), members * u64::from(len)));
            }
        }
        page.next = Some(match listed.next {
            Some(next) => Cursor::Retained(Some(next)),
            None => Cursor::Deleted(keys::expiries()),
        });
        Ok(page)
    }

    fn deleted(&self, from: &[u8], of_parts: bool) -> Result<Page> {
        // It only caches the snapshots of directories, and is never committed.
        let mut txn = Txn::new(self.state);
        txn.load_level()?;
        txn.load_shard()?;
        let mut page = Page::default();
        let mut entries = Vec::new();
        let mut records = 0;
        let to = after_prefix(&keys::expiries());
        try_scan(self.state, Family::System, from, to.as_deref(), |key, _| {
            if entries.len() == ENTRIES_MAX || records >= RECORDS_MAX {
                page.next = Some(Cursor::Deleted(key.to_vec()));
                return Ok(ControlFlow::Break(()));
            }
            let (_, name) = keys::parse_expiry(key)?;
            let is_part = txn.level() >= FeatureLevel::V5
                && keys::parse_removed(name)?.1.starts_with(PART_PREFIX);
            if is_part != of_parts {
                records += 1;
            } else if let Some(removed) = load::<RemovedRecord>(self.state, Family::Removed, name)?
                && !retired_directories::is_retired(self.state, removed.inode)?
            {
                let contents = self.contents(&mut txn, removed.inode)?;
                records += contents.records;
                entries.push((key.to_vec(), removed, contents));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let mut deleted: BTreeMap<Chunk, u64> = BTreeMap::new();
        for (chunk, len) in entries.iter().flat_map(|(.., contents)| &contents.chunks) {
            *deleted.entry(*chunk).or_default() += len;
        }
        // Only the whole list shows that a chunk's other references are not deleted too.
        // A part shares its chunks only with its running upload.
        let is_whole =
            of_parts || from == keys::expiries() && page.next.is_none() && records < RECORDS_MAX;
        for (key, removed, contents) in entries {
            let mut bytes = 0;
            for (chunk, len) in contents.chunks {
                if let Some(record) = self.record(chunk)?
                    && (!is_whole || deleted[&chunk] >= record.referenced)
                {
                    bytes += share(self.stored(chunk, &record)?, len, record.referenced);
                }
            }
            if contents.records >= RECORDS_MAX {
                let size = u64::try_from(removed.bytes).unwrap_or(u64::MAX);
                // The examined part says nothing about the rest: it may be the small files beside large ones.
                bytes = bytes.saturating_add(self.estimate(size.saturating_sub(contents.examined)));
            }
            if let Some(elsewhere) = spanning_trees::bytes_elsewhere(self.state, removed.inode)? {
                bytes = bytes.saturating_add(self.estimate(elsewhere));
            }
            if bytes > 0 {
                page.deleted.push((key, bytes));
            }
        }
        Ok(page)
    }

    /// Walks a deleted file or tree.
    fn contents(&self, txn: &mut Txn<'_>, top: InodeId) -> Result<Contents> {
        let mut contents = Contents::default();
        let mut lookup = Lookup::new(self.state);
        let mut pending = vec![top];
        while contents.records < RECORDS_MAX
            && let Some(inode) = pending.pop()
        {
            contents.records += 1;
            let Some(record) = lookup.inode(inode)? else {
                continue;
            };
            if record.is_directory() {
                self.scan(Family::Dentries, inode, |child: DentryRecord| {
                    pending.push(child.inode);
                    pending.len() < RECORDS_MAX
                })?;
            } else if (self.is_open)(inode)
                || (record.links > 0 && lookup.holder(inode, &record)? == Holder::Live)
            {
                contents.examined = contents.examined.saturating_add(record.size);
            } else if record.extents > 0 {
                self.add_extents(txn, (inode, &record), &mut contents)?;
            }
        }
        Ok(contents)
    }

    fn add_extents(
        &self,
        txn: &mut Txn<'_>,
        (inode, record): (InodeId, &InodeRecord),
        contents: &mut Contents,
    ) -> Result<()> {
        let snapshots = Holders::of(txn, inode, record)?;
        let newest = snapshots.list().last().filter(|_| !snapshots.is_empty());
        // All names must go, so each counts for a part.
        let names = (u64::from(record.links) + u64::from(record.removed_names)).max(1);
        self.scan(Family::Extents, inode, |extent: ExtentRecord| {
            if let ExtentSource::Chunk { pool, chunk, .. } = extent.source
                && newest.is_none_or(|at| *at < extent.modified_at)
            {
                *contents.chunks.entry((pool, chunk)).or_default() += extent.len.div_ceil(names);
            }
            contents.examined = contents.examined.saturating_add(extent.len);
            contents.records += 1;
            contents.records < RECORDS_MAX
        })
    }

    /// Visits an inode's records in a family until `visit` returns `false`.
    fn scan<R: Record>(
        &self,
        family: Family,
        inode: InodeId,
        mut visit: impl FnMut(R) -> bool,
    ) -> Result<()> {
        let prefix = keys::inode(inode);
        let to = after_prefix(&prefix);
        try_scan(self.state, family, &prefix, to.as_deref(), |_, value| {
            Ok(if visit(R::from_bytes(value)?) {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        })
    }

    /// The bytes that a chunk, or the target of its conversion, takes on the disks.
    fn stored(&self, chunk: Chunk, record: &ChunkRecord) -> Result<u64> {
        let Some(target) = record.forwarded_to() else {
            return Ok(self.members(chunk) * u64::from(record.len_per_member()));
        };
        let len = self
            .record(target)?
            .map_or(0, |record| record.len_per_member());
        Ok(self.members(target) * u64::from(len))
    }

    /// The bytes on the disks of files that only another shard can examine. They count as replicated and unshared.
    fn estimate(&self, len: u64) -> u64 {
        self.map.rows.values().next().map_or(0, |rows| {
            let members = rows.iter().flat_map(Row::chain);
            let positions = members.filter(|disk| self.disks.contains(disk)).count();
            share(len, positions as u64, rows.len() as u64)
        })
    }

    /// How many of the disks store a chunk.
    fn members(&self, (pool, chunk): Chunk) -> u64 {
        self.map.locate(pool, chunk).map_or(0, |(_, row)| {
            row.chain().filter(|disk| self.disks.contains(disk)).count() as u64
        })
    }

    fn record(&self, (pool, chunk): Chunk) -> Result<Option<ChunkRecord>> {
        load(self.state, Family::Chunks, &keys::chunk(pool, chunk))
    }
}
