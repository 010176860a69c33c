//! Removes empty erasure pools.
//!
//! Any shard may be converting a chunk into the pool. So the leader first closes the pool, then has every shard copy
//! that, and only then trusts their answers that it is empty. The pool stays in the map until the disks have deleted its
//! garbage.

use crate::serve::cluster::ClusterService;
use crate::serve::shards::copies::if_silent;
use crate::shards::map_copy::{self, Request};
use quarry_common::ids::{PgId, PoolId, ShardId};
use quarry_common::map::Pool;
use quarry_common::map::rules::Rules;
use quarry_common::worker::Pace;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::map_state::pool_changes::{self, Change, Step};
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_state::machine::command::Action;
use std::time::Duration;

/// The interval between checks of the closed pools.
const EVERY: Duration = Duration::from_secs(2);

/// Removes closed pools as soon as they are empty, forever. It is listed as a worker from the first removal on.
pub(super) async fn remove_pools(service: ClusterService) {
    while service.closed_pools().is_empty() {
        tokio::time::sleep(EVERY).await;
    }
    let worker = service.workers.register("pool removal", Pace::Every(EVERY));
    loop {
        worker.tick().await;
        let round = async {
            for id in service.closed_pools() {
                service.advance_pool_removal(id).await?;
            }
            Ok::<(), Error>(())
        };
        worker.step(Box::pin(round)).await;
    }
}

impl ClusterService {
    fn closed_pools(&self) -> Vec<PoolId> {
        let map = self.map();
        let pools = map.topology.pools.iter();
        pools
            .filter(|(_, pool)| Rules::of(pool).is_closed)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Closes a pool that nothing uses, and removes it at once if it has no garbage either.
    pub(in crate::serve::cluster) async fn remove_pool(&self, id: PoolId) -> Result<()> {
        let map = self.map();
        // A retry can arrive after the removal.
        if map.pool(id).is_err() && id <= pool_changes::record(&*self.kv)?.last_removed {
            return Ok(());
        }
        let pool = pool_changes::find(&map.topology, id)?;
        if let Some(reason) = self.use_of_pool(id, pool).await? {
            let text = format!("cannot remove pool '{}': {reason}", pool.name);
            return Err(Error::new(Code::Busy, text));
        }
        self.change_map(Action::Pools(Change::Close(id))).await?;
        self.advance_pool_removal(id).await
    }

    /// Why an erasure pool is needed, if it is.
    async fn use_of_pool(&self, id: PoolId, pool: &Pool) -> Result<Option<&'static str>> {
        let Some(scheme) = pool.redundancy.scheme() else {
            return Ok(None);
        };
        if self.has_policy_for(scheme).await? {
            return Ok(Some(
                "a directory's policy converts data into it ('quarry convert status' lists the policies): run \
                 'quarry convert DIR --to replicas --wait' first",
            ));
        }
        let mut next = Some(0);
        while let Some(from) = next {
            let page = map_copy::list_inventory(&*self.shard, id, from..=u64::MAX).await;
            let (chunks, rest) = page.map_err(if_silent(Code::Busy))?;
            if !chunks.is_empty() {
                return Ok(Some(
                    "it still holds data: run 'quarry convert DIR --to replicas --wait', and wait until the \
                     snapshots and deleted files that use the pool are gone",
                ));
            }
            next = rest;
        }
        Ok(None)
    }

    async fn advance_pool_removal(&self, id: PoolId) -> Result<()> {
        self.consensus.read_barrier().await?;
        let map = self.map();
        let Some(pool) = map.topology.pools.get(&id) else {
            return Ok(());
        };
        if !Rules::of(pool).is_closed || self.is_held()? {
            return Ok(());
        }
        for shard in (1..shard_table::count(&*self.kv)?).map(ShardId) {
            let copied =
                map_copy::call::<()>(&*self.shard, shard, Request::CatchUp { revoked: None });
            copied.await.map_err(if_silent(Code::Busy))?;
        }
        let step = if let Some(reason) = self.use_of_pool(id, pool).await? {
            tracing::warn!("cancelling the removal of pool '{}': {reason}", pool.name);
            Step::Reopen
        } else {
            let sizes = self.group_sizes().await?;
            if (0..pool.pg_count).any(|pg| sizes.of(id, PgId(pg)) > 0) {
                return Ok(());
            }
            tracing::info!("removing pool '{}'", pool.name);
            Step::Remove
        };
        let change = Change::Advance {
            topology: map.topology.changed_at,
            pool: id,
            step,
        };
        match self.change_map(Action::Pools(change)).await {
            // The next round decides again.
            Err(error) if error.code == Code::OldMap => Ok(()),
            changed => changed.map(drop),
        }
    }
}
