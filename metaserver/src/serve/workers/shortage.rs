//! Purges deleted files before their undelete period ends, when disks are full.
//!
//! Shard 0's leader decides this for all shards, since it alone hears from the disks. One count of the bytes that are
//! on their way out keeps the shards from each purging for the same shortage.

use crate::controller::PendingReclaim;
use crate::serve::ShardService;
use crate::shards::link::join_all;
use crate::shards::map_copy::{self, Request};
use quarry_common::ids::ShardId;
use quarry_common::time::Nanos;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::sharding::shard_table;
use std::time::{Duration, Instant};

/// Time for the passes of garbage collection. Released data leaves the disks within a lease, the grace period and this.
const GC_PASSES_WITHIN: Duration = Duration::from_secs(60);

impl ShardService {
    /// If disks are full, purges once in the shard whose deleted files expire first. Returns whether it did.
    pub(super) async fn reclaim_space(&self, reclaim: &mut PendingReclaim) -> Result<bool> {
        let within = self.settings.session_lease + GC_PASSES_WITHIN + self.settings.doom_grace;
        let room = reclaim.missing(self.shortage(), within, Instant::now());
        if room == 0 {
            return Ok(false);
        }
        let Some(shard) = self.first_to_expire().await? else {
            return Ok(false);
        };
        let freed = match map_copy::call::<u64>(self, shard, Request::MakeRoom(room)).await {
            Ok(freed) => freed,
            Err(error) => {
                // It may have purged them. Purging too little is the lesser harm.
                if error.code == Code::Unreachable {
                    reclaim.handle_freed(room, Instant::now());
                }
                return Err(error);
            }
        };
        if freed > 0 {
            tracing::warn!(
                bytes = freed,
                "disks are full: purging the oldest deleted files before their undelete period ends"
            );
        }
        reclaim.handle_freed(freed, Instant::now());
        Ok(true)
    }

    /// The bytes of files that must go so that no disk is full. If pools differ, the one with the most replicas counts,
    /// so that too little is purged rather than too much. Only shard 0 knows of any.
    fn shortage(&self) -> u64 {
        let map = self.map();
        let pools = map.topology.pools.values();
        let copies = pools.map(|pool| match pool.redundancy.scheme() {
            Some(scheme) => scheme.fragments().div_ceil(scheme.data()),
            None => pool.redundancy.members(),
        });
        let copies = copies.max();
        self.health().shortage(&map) / copies.unwrap_or(1).max(1) as u64
    }

    /// The shard whose next undelete period ends first, of those that answer.
    async fn first_to_expire(&self) -> Result<Option<ShardId>> {
        let count = shard_table::count(&*self.kv)?;
        let mut calls = Vec::new();
        for shard in (0..count).map(ShardId) {
            calls.push(map_copy::call::<Option<Nanos>>(
                self,
                shard,
                Request::FirstExpiry,
            ));
        }
        let expiries = join_all(calls).await.into_iter().zip(0..count);
        let expiries = expiries.filter_map(|(until, shard)| Some((until.ok()??, ShardId(shard))));
        Ok(expiries.min().map(|(_, shard)| shard))
    }

    /// Purges up to `bytes` of this shard's deleted files with one command, and returns how many bytes went.
    pub(in crate::serve) async fn make_room(&self, bytes: u64) -> Result<u64> {
        self.check_not_held("purging")?;
        if self.clock.is_in_doubt() {
            // Every purge also ends the undelete periods that are over at its time.
            let text = format!(
                "shard {} cannot purge while its clock is in doubt",
                self.shard()
            );
            return Err(Error::new(Code::Busy, text));
        }
        let (_, _, freed) = self.purge(Vec::new(), bytes).await?;
        Ok(freed)
    }
}
