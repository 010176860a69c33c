//! The ids of the inodes that a transaction creates. They are reserved before it is prepared, because later steps and
//! other shards refer to them.

use super::message::{self, Request, Response, unexpected};
use crate::shards::link::Host;
use quarry_common::Result;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;

/// A leader reserves at least this many ids at once, so that few transactions wait for that log entry.
const RESERVED_MIN: u32 = 256;

/// A dry run without reserved ids counts from this sequence number, to find out how many it needs. A shard that creates
/// a million inodes per second would get here in nine years, shortly before it has used up all ids.
const PROVISIONAL_FIRST: u64 = (1 << 48) - (1 << 24);

/// The sequence numbers that one plan may use, by shard.
#[derive(Debug, Default)]
pub(super) struct Blocks(BTreeMap<ShardId, Range<u64>>);

impl Blocks {
    /// The sequence number of the first inode that the plan creates in a shard.
    pub(super) fn first(&self, shard: ShardId) -> u64 {
        let block = self.0.get(&shard);
        block.map_or(PROVISIONAL_FIRST, |block| block.start)
    }

    /// Whether the plan may create this many inodes in a shard.
    pub(super) fn has(&self, shard: ShardId, count: u64) -> bool {
        count
            <= self
                .0
                .get(&shard)
                .map_or(0, |block| block.end - block.start)
    }

    /// Whether only the plan itself can have created an inode.
    pub(super) fn is_new(&self, inode: InodeId) -> bool {
        match self.0.get(&inode.shard()) {
            Some(block) => block.contains(&inode.sequence()),
            None => inode.sequence() >= PROVISIONAL_FIRST,
        }
    }
}

/// The reserved ids that a leader has not given to a plan. An id is given once, even if its plan fails.
#[derive(Debug, Default)]
pub(super) struct Pool(Mutex<BTreeMap<ShardId, Range<u64>>>);

impl Pool {
    /// Gives a plan `count` consecutive ids of a shard, instead of those that it had.
    pub(super) async fn take(
        &self,
        host: &dyn Host,
        (shard, count): (ShardId, u64),
        blocks: &mut Blocks,
    ) -> Result<()> {
        let block = match self.take_spare(shard, count) {
            Some(block) => block,
            None => {
                let reserved = u32::try_from(count).unwrap_or(u32::MAX).max(RESERVED_MIN);
                let first = match message::call(host, shard, Request::Reserve(reserved)).await? {
                    Response::Inodes(first) => first.sequence(),
                    other => return Err(unexpected(&other)),
                };
                self.refill(shard, first + count..first + u64::from(reserved));
                first..first + count
            }
        };
        blocks.0.insert(shard, block);
        Ok(())
    }

    fn take_spare(&self, shard: ShardId, count: u64) -> Option<Range<u64>> {
        let mut spare = lock(&self.0);
        let left = spare.get_mut(&shard);
        let left = left.filter(|left| left.start + count <= left.end)?;
        left.start += count;
        Some(left.start - count..left.start)
    }

    fn refill(&self, shard: ShardId, ids: Range<u64>) {
        let mut spare = lock(&self.0);
        spare.insert(shard, ids);
    }
}
