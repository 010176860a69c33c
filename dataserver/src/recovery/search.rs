//! Searches a disk after a restore: reports the placement groups of its chunks, and recovers deleted chunks that the
//! restored metadata refers to.

use super::call;
use crate::disk::{DeletedChunk, Disk, Salvage, blocking};
use crate::metaservers::Metaservers;
use crate::node::Node;
use quarry_common::ids::{PgId, PoolId};
use quarry_common::map::{ClusterMap, pg_of};
use quarry_common::wire::meta::recovery::{
    Incarnation, REFERENCED_CHUNKS_MAX, RecoveryOp, RecoveryReply,
};
use quarry_common::worker::{Pace, Progress, Unit};
use quarry_common::{Code, Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::task::JoinSet;

/// The limit on concurrent recoveries. Small chunks share their syncs.
const UNDELETES_MAX: usize = 32;

/// Searches `disk` and reports that to the leader. After an error the search starts over.
pub(super) async fn run(
    node: Arc<Node>,
    disk: Disk,
    metaservers: Metaservers,
    incarnation: Incarnation,
) -> Result<()> {
    let id = disk.identity().disk;
    let map = node.membership.map();
    if map.epoch.incarnation() != incarnation.number {
        // The next heartbeat brings the restored map.
        return Ok(());
    }
    // Before the slow part, so that clients can read the chunks that have moved here.
    for (pool, found) in &map.topology.pools {
        let own = disk.clone();
        let own_map = Arc::clone(&map);
        let pool = *pool;
        let pg_count = found.pg_count;
        let groups = blocking(move || groups_on(&own, &own_map, pool, pg_count)).await?;
        report(&metaservers, &map, &disk, pool, groups).await?;
    }
    let mut recovered = Recovered::default();
    // A failed disk takes no writes.
    if !disk.is_failed() {
        salvage(&node, &disk, &metaservers, &map, &mut recovered).await?;
    }
    for (pool, groups) in recovered.groups {
        report(
            &metaservers,
            &map,
            &disk,
            pool,
            groups.into_iter().collect(),
        )
        .await?;
    }
    if metaservers
        .follower()
        .orders()
        .is_some_and(|orders| orders.incarnation == incarnation)
    {
        tracing::info!(
            "searched disk {id} after the restore: {} deleted chunks recovered",
            recovered.chunks
        );
        let searched = RecoveryOp::Searched {
            disk: id,
            recovered: recovered.chunks,
        };
        call(&metaservers, searched).await?;
    }
    Ok(())
}

/// The placement groups of which a disk has replicas or fragments. Blocks.
fn groups_on(disk: &Disk, map: &ClusterMap, pool: PoolId, pg_count: u32) -> Result<Vec<PgId>> {
    let mut groups = BTreeSet::new();
    for stored in disk.stored_pools(map, pool)? {
        groups.extend(disk.groups(stored, pg_count)?);
    }
    Ok(groups.into_iter().collect())
}

#[derive(Default)]
struct Recovered {
    chunks: u64,
    groups: BTreeMap<PoolId, BTreeSet<PgId>>,
}

async fn report(
    metaservers: &Metaservers,
    map: &ClusterMap,
    disk: &Disk,
    pool: PoolId,
    groups: Vec<PgId>,
) -> Result<()> {
    if groups.is_empty() {
        return Ok(());
    }
    let disk = disk.identity().disk;
    let pg_count = map.pool(pool)?.pg_count;
    call(
        metaservers,
        RecoveryOp::Found {
            disk,
            pool,
            pg_count,
            groups,
        },
    )
    .await
    .map(drop)
}

async fn salvage(
    node: &Node,
    disk: &Disk,
    metaservers: &Metaservers,
    map: &ClusterMap,
    recovered: &mut Recovered,
) -> Result<()> {
    let worker =
        node.workers
            .register_for_disk("trash search", disk.identity().disk, Pace::OnDemand);
    let own = disk.clone();
    let mut search = blocking(move || Salvage::begin(&own)).await?;
    let total = search.files_left() as u64;
    while search.files_left() > 0 {
        worker.set_progress(Some(Progress {
            done: total - search.files_left() as u64,
            total: Some(total),
            unit: Unit::Items,
        }));
        let deleted;
        (deleted, search) =
            blocking(move || Ok((search.step(REFERENCED_CHUNKS_MAX)?, search))).await?;
        if !deleted.is_empty() {
            undelete_referenced(disk, metaservers, map, deleted, recovered).await?;
        }
    }
    let finish = move || {
        search.finish();
        Ok(())
    };
    blocking(finish).await
}

async fn undelete_referenced(
    disk: &Disk,
    metaservers: &Metaservers,
    map: &ClusterMap,
    deleted: Vec<DeletedChunk>,
    recovered: &mut Recovered,
) -> Result<()> {
    let names = deleted
        .iter()
        .map(|deleted| (deleted.name.cluster_pool(), deleted.name.chunk));
    let RecoveryReply::Referenced(committed) =
        call(metaservers, RecoveryOp::Referenced(names.collect())).await?
    else {
        return Err(Error::malformed("unexpected reply type"));
    };
    let mut wanted = deleted
        .into_iter()
        .zip(committed)
        .filter_map(|(deleted, committed)| Some((deleted, committed?)));
    let mut running = JoinSet::new();
    loop {
        for (deleted, committed) in wanted.by_ref().take(UNDELETES_MAX - running.len()) {
            let disk = disk.clone();
            let name = deleted.name;
            let pool = map.pool(name.cluster_pool());
            let scheme = pool.ok().and_then(|pool| pool.redundancy.scheme());
            running.spawn(async move {
                let (len, crc) = (committed.len, committed.crc);
                let outcome = match (scheme, name.fragment_index()) {
                    (None, None) => disk.undelete(deleted, len, crc).await,
                    (Some(scheme), Some(_)) => {
                        disk.undelete_fragment(deleted, scheme.fragment_len(len))
                            .await
                    }
                    _ => Ok(false),
                };
                (name, outcome)
            });
        }
        let Some(done) = running.join_next().await else {
            return Ok(());
        };
        let (name, outcome) =
            done.map_err(|error| Error::bug(format!("a disk task failed: {error}")))?;
        match outcome {
            Ok(true) => {
                let pool = name.cluster_pool();
                let pg = pg_of(name.chunk, map.pool(pool)?.pg_count);
                recovered.groups.entry(pool).or_default().insert(pg);
                recovered.chunks += 1;
            }
            Ok(false) => {}
            // Repair or another record of the same chunk is writing it.
            Err(error) if error.code == Code::Busy => {}
            // Another disk may have the chunk, and this one must not hold up the restore for ever.
            Err(error) if error.code == Code::DiskFull => {
                tracing::warn!("cannot recover {name}: {error}")
            }
            Err(error) => return Err(error),
        }
    }
}
