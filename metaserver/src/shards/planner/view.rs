//! The state over which a dry run executes: every inode as its owner has it, and no shadows.
//!
//! A record of another shard that has not been fetched is reported as absent, and noted as wanted. The result of such a
//! run is discarded. The records come from different moments, so a result counts only once its facts are verified.

use super::fetch::{Copies, Page, Want, Wants};
use super::ids::Blocks;
use bytes::Bytes;
use quarry_common::ids::{ChunkId, InodeId, SessionId, ShardId};
use quarry_common::limits::SHARDS_MAX;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys::{self, SystemKey};
use quarry_metaserver_state::format::records::{InodeRecord, NumberRecord, Record};
use quarry_metaserver_store::{Family, KvRead, Visit};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// The reads of a dry run.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// The records that it lacked.
    pub wants: Wants,
    /// The inodes that it found.
    pub inodes: BTreeMap<InodeId, InodeRecord>,
    /// The names, removed names and extended attributes that it looked up, except in inodes that it created.
    pub records: BTreeMap<(Family, Vec<u8>), Option<Bytes>>,
    /// The shards in which it allocated inode ids.
    pub allocating: BTreeSet<ShardId>,
}

/// Where a key is stored.
enum Owner {
    /// In one shard, which may be this one.
    Shard(ShardId),
    /// In any of the shards that own or shadow this directory.
    Shadowing(InodeId),
    /// The key is known to be absent.
    Nobody,
}

pub(super) struct View<'a> {
    shard: ShardId,
    local: &'a dyn KvRead,
    copies: &'a Copies,
    ids: &'a Blocks,
    pub is_incomplete: Arc<AtomicBool>,
    reads: Mutex<Reads>,
}

impl<'a> View<'a> {
    pub(super) fn new(
        shard: ShardId,
        local: &'a dyn KvRead,
        copies: &'a Copies,
        ids: &'a Blocks,
    ) -> View<'a> {
        View {
            shard,
            local,
            copies,
            ids,
            is_incomplete: Arc::default(),
            reads: Mutex::default(),
        }
    }

    pub(super) fn take_reads(&self) -> Reads {
        std::mem::take(&mut *self.reads())
    }

    fn reads(&self) -> MutexGuard<'_, Reads> {
        lock(&self.reads)
    }

    fn owner(&self, family: Family, key: &[u8]) -> Owner {
        use quarry_metaserver_store::Family::{
            Atimes, Dentries, Extents, Inodes, Names, Removed, Schedules, Snapshots, Xattrs,
        };
        let number = |bytes: Option<&[u8; 8]>| bytes.map(|bytes| u64::from_be_bytes(*bytes));
        let first = number(key.first_chunk());
        let shard = match family {
            Inodes | Dentries | Names | Extents | Xattrs | Atimes | Removed | Snapshots
            | Schedules => {
                let inode = first.map(InodeId).filter(|inode| !self.ids.is_new(*inode));
                if let (Removed, Some(dir)) = (family, inode) {
                    return Owner::Shadowing(dir);
                }
                inode.map(InodeId::shard)
            }
            Family::Sessions => first.map(|id| SessionId(id).shard()),
            Family::Chunks => number(key.last_chunk()).map(|id| ChunkId(id).shard()),
            // Counters, usage and work lists. They decide nothing about the inodes of other shards.
            _ => Some(self.shard),
        };
        shard
            .filter(|shard| is_possible(*shard))
            .map_or(Owner::Nobody, Owner::Shard)
    }

    /// The shards that may have a key, or the keys of a range that starts there.
    fn sources(&self, family: Family, key: &[u8]) -> Result<Vec<ShardId>> {
        Ok(match self.owner(family, key) {
            Owner::Shard(shard) => vec![shard],
            Owner::Shadowing(dir) => {
                match load::<InodeRecord>(self, Family::Inodes, &keys::inode(dir))? {
                    Some(record) => record.shadowed_by().with(dir.shard()).iter().collect(),
                    None => Vec::new(),
                }
            }
            Owner::Nobody => Vec::new(),
        })
    }

    fn want(&self, shard: ShardId, want: Want) {
        self.is_incomplete.store(true, Ordering::Relaxed);
        self.reads().wants.entry(shard).or_default().insert(want);
    }

    fn find(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let mut unknown = Vec::new();
        for shard in self.sources(family, key)? {
            let known = if shard == self.shard {
                Some(self.local.get(family, key)?)
            } else {
                self.copies.of(shard).and_then(|copy| copy.get(family, key))
            };
            match known {
                Some(Some(value)) => return Ok(Some(value)),
                Some(None) => {}
                None => unknown.push(shard),
            }
        }
        for shard in unknown {
            self.want(shard, Want::Key(family, Bytes::copy_from_slice(key)));
        }
        Ok(None)
    }

    fn page(&self, shard: ShardId, family: Family, from: &[u8], to: &[u8]) -> Result<Page> {
        if shard == self.shard {
            return Page::read(self.local, family, from, to);
        }
        let known = self.copies.of(shard);
        Ok(known
            .and_then(|copy| copy.page(family, from, to))
            .unwrap_or_else(|| {
                let (from, end) = (Bytes::copy_from_slice(from), Bytes::copy_from_slice(to));
                self.want(shard, Want::Range(family, from, end.clone()));
                let records = Vec::new();
                Page { records, end }
            }))
    }

    fn system(&self, key: &[u8]) -> Result<Option<Bytes>> {
        // Without this key the run sees no snapshots, and so keeps no history.
        if key == keys::system(SystemKey::SnapshotsChanged) {
            return Ok(None);
        }
        let slot = key.last_chunk().map(|bytes| u16::from_be_bytes(*bytes));
        if let Some(shard) = slot.map(|slot| ShardId(slot.into()))
            && key == keys::system(SystemKey::NextInode(shard.slot()))
        {
            self.reads().allocating.insert(shard);
            return Ok(Some(NumberRecord(self.ids.first(shard)).to_bytes().into()));
        }
        self.local.get(Family::System, key)
    }

    /// Notes an inode. Directories that were read before and after a rename can form a loop, which a walk to the root
    /// would never leave.
    fn note_inode(&self, inode: InodeId, value: &[u8]) -> Result<()> {
        let mut reads = self.reads();
        if reads.inodes.contains_key(&inode) {
            return Ok(());
        }
        let record = InodeRecord::from_bytes(value)?;
        let mut at = record.parent;
        while let Some(above) = reads.inodes.get(&at).filter(|above| above.parent != at) {
            at = above.parent;
        }
        if at == inode && record.parent != inode {
            let text = format!("directory {inode} was moved while the operation was planned");
            return Err(Error::new(Code::Changed, text));
        }
        reads.inodes.insert(inode, record);
        Ok(())
    }
}

/// Whether a cluster can have a shard of this number.
pub(super) fn is_possible(shard: ShardId) -> bool {
    u64::from(shard.0) < SHARDS_MAX as u64
}

impl KvRead for View<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        if family == Family::System {
            return self.system(key);
        }
        let value = self.find(family, key)?;
        match (family, &value) {
            (Family::Inodes, Some(value)) => self.note_inode(keys::parse_inode(key)?, value)?,
            (Family::Dentries | Family::Removed | Family::Xattrs, _)
                if !matches!(self.owner(family, key), Owner::Nobody) =>
            {
                let key = (family, key.to_vec());
                self.reads().records.insert(key, value.clone());
            }
            _ => {}
        }
        Ok(value)
    }

    /// A range of an inode's keys must not reach into those of another inode.
    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        let sources = self.sources(family, from)?;
        if sources == [self.shard] {
            return self.local.scan(family, from, to, visit);
        }
        let Some(to) = to else { return Ok(()) };
        let mut from = Bytes::copy_from_slice(from);
        while from[..] < *to {
            let mut records = BTreeMap::new();
            let mut end = Bytes::copy_from_slice(to);
            for shard in &sources {
                let page = self.page(*shard, family, &from, to)?;
                records.extend(page.records);
                end = end.min(page.end);
            }
            for (key, value) in records.iter().take_while(|(key, _)| **key < end) {
                if visit(key, value).is_break() {
                    return Ok(());
                }
            }
            from = end;
        }
        Ok(())
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        if self.sources(family, low)? == [self.shard] {
            return self.local.last_before(family, low, high);
        }
        let to = match high {
            Bound::Included(high) => [high, &[0]].concat(),
            Bound::Excluded(high) => high.to_vec(),
            Bound::Unbounded => return Err(Error::bug("a dry run read past an inode's keys")),
        };
        let mut last = None;
        self.scan(family, low, Some(&to), &mut |key, value| {
            last = Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            ControlFlow::Continue(())
        })?;
        Ok(last)
    }
}
