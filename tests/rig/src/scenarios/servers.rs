//! Scenarios in which servers start, stop and fail.

use crate::hosts::rack_of;
use crate::rig::{Rig, Step};
use crate::site::wait_for;
use anyhow::{Result, ensure};
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::balance::{BalanceOp, PoolBalance};
use quarry_common::wire::meta::retirement::Device;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// All hosts of a new cluster start at once.
pub async fn first_start(rig: &mut Rig) -> Result<()> {
    let step = rig.begin("first start").await?;
    rig.fleet.start(0..rig.args.hosts).await?;
    end_balanced(rig, step).await
}

/// A tenth more hosts join, in new racks.
pub async fn expansion(rig: &mut Rig) -> Result<()> {
    let (step, hosts) = (rig.begin("expansion").await?, rig.args.hosts);
    rig.fleet.start(hosts..hosts + hosts.div_ceil(10)).await?;
    end_balanced(rig, step).await
}

async fn end_balanced(rig: &mut Rig, mut step: Step) -> Result<()> {
    rig.settle().await?;
    let pool = rig.admin.balance(BalanceOp::Status).await?.pools.remove(0);
    let fill = pool.fullest().map_or(0, |disk| disk.fill);
    step.details.insert("groups", pool.pg_count.into());
    step.details.insert("fullest_disk_permille", fill.into());
    rig.end(step).await?;
    ensure!(
        fill <= PoolBalance::FILL_MAX,
        "the pool is not balanced: {:?}",
        pool.limit
    );
    Ok(())
}

/// One host shuts down, and returns.
pub async fn restart(rig: &mut Rig) -> Result<()> {
    let step = rig.begin("host leaves").await?;
    rig.stop_hosts(&[0], true).await?;
    rig.await_substitutes(&[0]).await?;
    // This proves that the rig would notice a healthy disk being marked down.
    wait_for("the log line of a disk that is down", async || {
        Ok(rig.marked_down()? > 0)
    })
    .await?;
    rig.end(step).await?;

    let step = rig.begin("host returns").await?;
    rig.fleet.start([0]).await?;
    rig.settle().await?;
    rig.end(step).await.map(drop)
}

/// Hosts restart in turn, each once the cluster is clean again.
pub async fn rolling_restart(rig: &mut Rig) -> Result<()> {
    let mut step = rig.begin("rolling restart").await?;
    let count = rig.args.rolling_hosts.min(rig.args.hosts);
    for host in rig.args.hosts - count..rig.args.hosts {
        rig.stop_hosts(&[host], true).await?;
        rig.await_substitutes(&[host]).await?;
        rig.fleet.start([host]).await?;
        rig.settle().await?;
    }
    step.details.insert("hosts", count.into());
    rig.end(step).await.map(drop)
}

/// A rack fails while a dead host is being rebuilt. One more host fails a second later, so that its timeout ends while
/// the leader is busy with the rack.
pub async fn rack_loss(rig: &mut Rig) -> Result<()> {
    let in_rack = |rack| {
        Vec::from_iter((0..rig.args.hosts).filter(|host| rack_of(*host, rig.args.hosts) == rack))
    };
    let (dead, rack, further) = (in_rack(1)[0], in_rack(2), in_rack(3)[0]);
    let device = Device::Server(ServerId(dead + 1));

    let step = rig.begin("rebuild begins").await?;
    rig.fleet
        .world
        .is_backfill_paused
        .store(true, Ordering::Relaxed);
    rig.stop_hosts(&[dead], true).await?;
    rig.await_substitutes(&[dead]).await?;
    // Draining a dead host rebuilds it without the wait for `out_after_seconds`.
    rig.admin.drain(device).await?;
    wait_for("the rebuild", async || {
        Ok(rig.admin.polled_status().await?.pools[0].2.rebuilding > 0)
    })
    .await?;
    rig.end(step).await?;

    let mut step = rig.begin("rack fails").await?;
    rig.stop_hosts(&rack, false).await?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let timeout_at = Instant::now() + Duration::from_secs(rig.args.down_after);
    rig.stop_hosts(&[further], false).await?;
    rig.await_substitutes(&[further]).await?;
    step.details.insert(
        "further_host_replaced_ms_after_timeout",
        timeout_at.elapsed().as_millis() as u64,
    );
    rig.await_substitutes(&rack).await?;
    rig.end(step).await?;

    let step = rig.begin("rack returns").await?;
    rig.fleet
        .world
        .is_backfill_paused
        .store(false, Ordering::Relaxed);
    rig.fleet.start(rack.into_iter().chain([further])).await?;
    let rebuilt = rig.fleet.disks_of(&[dead]);
    wait_for("the end of the rebuild", async || {
        let map = rig.fleet.world.map();
        let mut holders = map.rows.values().flatten().flat_map(|row| &row.holders);
        Ok(!holders.any(|holder| rebuilt.contains(&holder.disk)))
    })
    .await?;
    rig.fleet.start([dead]).await?;
    rig.admin.undrain(device).await?;
    end_balanced(rig, step).await
}

/// The whole site loses power, and everything starts at once.
pub async fn cold_start(rig: &mut Rig) -> Result<()> {
    let (step, hosts) = (rig.begin("cold start").await?, rig.fleet.hosts());
    let metaservers = rig.site.running();
    metaservers
        .iter()
        .for_each(|id| rig.site.kill_metaserver(*id));
    // No leader sees this stop, so no disk may be marked down.
    rig.fleet.stop(&hosts, false).await?;
    metaservers
        .iter()
        .try_for_each(|id| rig.site.start_metaserver(*id))?;
    rig.fleet.start(hosts).await?;
    rig.settle().await?;
    rig.end(step).await.map(drop)
}
