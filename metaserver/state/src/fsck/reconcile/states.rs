//! Reads and edits the states of all shards, outside any log.

use crate::cluster::map_state;
use crate::engine::history::Table;
use crate::engine::time;
use crate::engine::txn::{Txn, load};
use crate::format::hidden::is_hidden;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::OpResult;
use crate::format::records::{InodeRecord, Record};
use crate::fsck::paths::Paths;
use quarry_common::Result;
use quarry_common::ids::{Epoch, InodeId, ShardId, Version};
use quarry_common::time::Nanos;
use quarry_metaserver_store::{Family, Kv, KvRead, after_prefix, try_scan};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

/// The states of all shards.
pub(super) struct States<'a> {
    shards: &'a [&'a dyn Kv],
    /// The last version of each shard before any edit.
    pub ends: Vec<Version>,
    /// The shards that have been bootstrapped, each with its cached snapshots.
    started: BTreeMap<ShardId, Arc<Table>>,
    /// The greatest version in any shard.
    last: Version,
    now: Nanos,
}

/// The status of a directory in its own shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    /// The directory can have entries.
    Live,
    /// The directory was removed, and is not purged while other shards shadow it.
    Removed,
    /// The directory is missing, an orphan, or part of a removed tree that lies in one shard. No other shard may refer to
    /// it.
    Gone,
}

/// The directory that an inode or shadow is in, or from which it can be undeleted.
pub(super) fn above(inode: InodeId, record: &InodeRecord) -> Option<InodeId> {
    match record.removed_name() {
        Some(key) => keys::parse_removed(key).ok().map(|(dir, ..)| dir),
        None => (record.parent != inode).then_some(record.parent),
    }
}

impl<'a> States<'a> {
    pub fn open(shards: &'a [&'a dyn Kv], now: Nanos) -> Result<States<'a>> {
        let mut ends = Vec::new();
        let mut started = BTreeMap::new();
        for (shard, &state) in (0..).map(ShardId).zip(shards) {
            ends.push(Version(Txn::new(state).number(SystemKey::LastVersion)?));
            if map_state::epoch(state)? != Epoch::ZERO {
                started.insert(shard, Arc::default());
            }
        }
        Ok(States {
            shards,
            last: ends.iter().copied().max().unwrap_or_default(),
            ends,
            started,
            now,
        })
    }

    /// The shards that have records.
    pub fn started(&self) -> Vec<ShardId> {
        self.started.keys().copied().collect()
    }

    /// The state of a shard that is being restored.
    pub fn of(&self, shard: ShardId) -> &'a dyn KvRead {
        self.shards[shard.0 as usize]
    }

    /// A record of any shard. A shard that shard 0 does not know has none.
    pub fn get<R: Record>(&self, shard: ShardId, family: Family, key: &[u8]) -> Result<Option<R>> {
        if self.started.contains_key(&shard) {
            load(self.of(shard), family, key)
        } else {
            Ok(None)
        }
    }

    /// An inode's record in its own shard.
    pub fn inode(&self, inode: InodeId) -> Result<Option<InodeRecord>> {
        self.get(inode.shard(), Family::Inodes, &keys::inode(inode))
    }

    /// Visits the records of a shard whose keys begin with `prefix`.
    pub fn each<R: Record>(
        &self,
        shard: ShardId,
        family: Family,
        prefix: &[u8],
        mut visit: impl FnMut(&[u8], R) -> Result<()>,
    ) -> Result<()> {
        let to = after_prefix(prefix);
        try_scan(
            self.of(shard),
            family,
            prefix,
            to.as_deref(),
            |key, value| visit(key, R::from_bytes(value)?).map(ControlFlow::Continue),
        )
    }

    /// Changes a shard as one command would, at a version above those of all shards.
    pub fn edit<T>(
        &mut self,
        shard: ShardId,
        change: impl FnOnce(&mut Txn<'_>) -> OpResult<T>,
    ) -> Result<T> {
        let state = self.of(shard);
        let snapshots = self.started.remove(&shard).unwrap_or_default();
        let mut txn = Txn::new(state).with_snapshots(snapshots);
        txn.load_level()?;
        txn.load_shard()?;
        txn.version_lead = time::version_lead(state, self.last, self.now.micros())?;
        txn.begin(Version(self.last.0.saturating_add(1)));
        txn.entry_time = txn.time();
        let result = change(&mut txn)?;
        self.last = txn.version();
        txn.set_number(SystemKey::LastVersion, self.last.0);
        self.started.insert(shard, txn.known_snapshots());
        self.shards[shard.0 as usize].write(&txn.into_batch()?)?;
        Ok(result)
    }

    /// An inode and the directories [`above`] it, each as its own shard records it. The list ends before a missing record
    /// or a repetition.
    pub fn ancestry(&self, inode: InodeId) -> Result<Vec<(InodeId, InodeRecord)>> {
        let mut found = Vec::new();
        let mut seen = BTreeSet::new();
        let mut next = Some(inode);
        while let Some(at) = next.filter(|at| seen.insert(*at))
            && let Some(record) = self.inode(at)?
        {
            next = above(at, &record);
            found.push((at, record));
        }
        Ok(found)
    }

    /// Whether a directory is its own ancestor.
    pub fn is_in_cycle(&self, dir: InodeId) -> Result<bool> {
        let top = self.ancestry(dir)?.pop();
        Ok(top.is_some_and(|(top, record)| above(top, &record) == Some(dir)))
    }

    /// Whether a directory is part of a removed tree, according to the owners of its ancestors.
    pub fn is_in_removed_tree(&self, dir: InodeId) -> Result<bool> {
        let ancestry = self.ancestry(dir)?;
        Ok(ancestry.iter().any(|(_, record)| is_hidden(record.parent)))
    }

    /// The status of a directory. Ancestors in other shards do not affect it, because their children move to
    /// `/lost+found` if they are gone.
    pub fn status(&self, dir: InodeId) -> Result<Status> {
        let ancestry = self.ancestry(dir)?;
        let mut local = ancestry
            .iter()
            .take_while(|(at, _)| at.shard() == dir.shard() && !is_hidden(*at));
        let is_gone = local.any(|(_, record)| {
            let is_unnamed = record.links == 0 && record.removed_names == 0;
            (is_hidden(record.parent) || is_unnamed) && record.shadowed_by().is_empty()
        });
        Ok(match ancestry.first().filter(|_| !is_gone) {
            Some((_, record)) if record.links > 0 => Status::Live,
            Some(_) => Status::Removed,
            None => Status::Gone,
        })
    }

    /// The path of a name in a directory or shadow, as `shard` records it.
    pub fn path(&self, shard: ShardId, dir: InodeId, name: &[u8]) -> Result<Vec<u8>> {
        let (_, dir) = Paths::new(self.of(shard)).of(dir)?;
        Ok([dir.strip_suffix(b"/").unwrap_or(&dir), b"/", name].concat())
    }
}
