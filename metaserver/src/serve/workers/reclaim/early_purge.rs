//! Purges deleted files before their undelete period ends, in the order of expiry across all shards.
//!
//! Below feature level 4 this is the only way, although it also purges entries that free nothing on the full disks.

use super::shortage::ANSWER_WITHIN;
use crate::controller::PendingReclaim;
use crate::serve::ShardService;
use crate::serve::shards::{Call, LONG_CALL};
use crate::serve::workers::maintenance::RECORDS_PER_COMMAND;
use crate::shards::link::join_all;
use crate::shards::map_copy::{self, Request};
use quarry_common::ids::ShardId;
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_state::namespace::undelete;
use quarry_metaserver_store::blocking;
use std::time::Instant;

/// The limit on one shard's [`Expiries`].
const PAGE: usize = RECORDS_PER_COMMAND as usize;

/// The expiry times and sizes of the deleted entries that expire first in a shard, in that order.
type Expiries = Vec<(Nanos, u64)>;

/// Returns the latest expiry time to purge in order to free `len` bytes, limited to the listed entries. Returns `None`
/// if purging would free nothing.
fn cutoff(pages: &[(ShardId, Expiries)], mut len: u64) -> Option<Nanos> {
    let pages = pages.iter().map(|(_, page)| page);
    // A shard with a full page may have more entries.
    let known_through = pages
        .clone()
        .filter_map(|page| Some(page.get(PAGE - 1)?.0))
        .min();
    let mut entries: Vec<_> = pages.flatten().filter(|(_, bytes)| *bytes > 0).collect();
    entries.retain(|(until, _)| known_through.is_none_or(|end| *until <= end));
    entries.sort_unstable();
    for (until, bytes) in &entries {
        len = len.saturating_sub(*bytes);
        if len == 0 {
            return Some(*until);
        }
    }
    known_through.or(entries.last().map(|(until, _)| *until))
}

impl ShardService {
    /// Purges up to `len` bytes in the reachable shards. Returns `false` if there was nothing to purge.
    pub(super) async fn purge_oldest(
        &self,
        len: u64,
        reclaim: &mut PendingReclaim,
    ) -> Result<bool> {
        if self.level()? < FeatureLevel::V3 {
            let Some(shard) = self.first_to_expire().await? else {
                return Ok(false);
            };
            let freed = map_copy::call(self, shard, Request::MakeRoom(len)).await;
            return self.record_purge(freed, len, reclaim).map(|()| true);
        }
        let mut pages = vec![(ShardId::FIRST, self.expiries()?)];
        let others = self.ask_other_shards(Call::Expiries, ANSWER_WITHIN).await?;
        pages.extend(
            others
                .into_iter()
                .filter_map(|(shard, page)| Some((shard, page.ok()?))),
        );
        let Some(through) = cutoff(&pages, len) else {
            return Ok(false);
        };
        pages.retain(|(_, page)| page.first().is_some_and(|(until, _)| *until <= through));
        pages.sort_by_key(|(_, page)| page.first().copied());
        for (shard, _) in pages {
            let freed = self
                .ask_shard(shard, Call::Purge { through, room: len }, LONG_CALL)
                .await;
            self.record_purge(freed, len, reclaim)?;
        }
        Ok(true)
    }

    pub(super) fn record_purge(
        &self,
        freed: Result<u64>,
        len: u64,
        reclaim: &mut PendingReclaim,
    ) -> Result<()> {
        let freed = freed.inspect_err(|error| {
            // The shard may have purged them. Purging too little is the lesser harm.
            if error.code == Code::Unreachable {
                reclaim.handle_freed(len, Instant::now());
            }
        })?;
        if freed > 0 {
            self.note_reclaiming();
            tracing::warn!(
                bytes = freed,
                "disks are nearly full: purging the oldest deleted files before their undelete period ends"
            );
        }
        reclaim.handle_freed(freed, Instant::now());
        Ok(())
    }

    /// The shard whose next undelete period ends first. Below feature level 3, leaders may not support `Call::Expiries`.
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

    pub(in crate::serve) fn expiries(&self) -> Result<Expiries> {
        blocking(|| undelete::next_to_expire(&*self.kv.view(), PAGE))
    }

    pub(super) fn check_may_purge(&self) -> Result<()> {
        self.check_not_held("purging")?;
        if self.clock.is_in_doubt() {
            // A purge also expires undelete periods by its timestamp, so a wrong clock could destroy restorable files.
            let text = format!(
                "shard {} cannot purge while its clock is in doubt",
                self.shard()
            );
            return Err(Error::new(Code::Busy, text));
        }
        Ok(())
    }

    /// Purges up to `len` bytes of this shard's entries that expire by `through`, and returns the bytes freed.
    pub(in crate::serve) async fn purge_early(&self, through: Nanos, len: u64) -> Result<u64> {
        self.check_may_purge()?;
        let count = self
            .expiries()?
            .partition_point(|(until, _)| *until <= through);
        let (_, _, freed) = self.purge(Vec::new(), count as u32, len).await?;
        Ok(freed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cutoff_of(pages: [&[(i64, u64)]; 2], len: u64) -> Option<i64> {
        let entry = |(until, bytes): &(i64, u64)| (Nanos(*until), *bytes);
        let pages = pages.map(|page| (ShardId::FIRST, page.iter().map(entry).collect()));
        cutoff(&pages, len).map(|until| until.0)
    }

    #[test]
    fn the_cutoff_covers_the_shortage_and_spares_empty_entries() {
        let pages = [&[(1, 0), (4, 10), (5, 0)][..], &[(2, 10), (3, 10)]];
        let found = [10, 11, 30, 99].map(|len| cutoff_of(pages, len));
        assert_eq!(found, [2, 3, 4, 4].map(Some));
        assert_eq!(cutoff_of([&[(1, 0)], &[]], 1), None);
    }

    #[test]
    fn the_cutoff_does_not_pass_a_full_page() {
        let pages = [&vec![(2, 0); PAGE][..], &[(1, 10), (3, 10)]];
        assert_eq!([10, 20].map(|len| cutoff_of(pages, len)), [1, 2].map(Some));
    }
}
