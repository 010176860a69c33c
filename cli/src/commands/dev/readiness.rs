//! Waits until a development cluster accepts writes.

use super::directory::Topology;
use anyhow::{Result, bail};
use quarry_client::{Client, ClientFile, Options};
use quarry_common::wire::meta::{Liveness, Status};
use std::time::{Duration, Instant};

/// How long a cluster may take to become ready.
pub const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits until a client sees that every dataserver has registered and every placement group accepts
/// writes.
pub async fn wait_until_ready(file: ClientFile, topology: &Topology) -> Result<()> {
    let options = Options {
        // With `--processes` the metaservers may still be starting.
        meta_deadline: READY_TIMEOUT,
        ..Options::default()
    };
    let client = Client::connect_with(file, options).await?;
    let until = Instant::now() + READY_TIMEOUT;
    loop {
        let status = client.status().await?;
        let Some(missing) = missing(&status, topology) else {
            break;
        };
        if Instant::now() > until {
            bail!(
                "the cluster is not ready after {} s: {missing}",
                READY_TIMEOUT.as_secs()
            );
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(client.close().await?)
}

/// Describes the first unmet condition for readiness, if any.
pub fn missing(status: &Status, topology: &Topology) -> Option<String> {
    let heard = status
        .servers
        .iter()
        .filter(|server| server.heard_ms_ago.is_some());
    if (heard.count() as u32) < topology.dataservers {
        return Some("not all dataservers have registered".into());
    }
    let mut disks = status.servers.iter().flat_map(|server| &server.disks);
    if !disks.any(|disk| disk.serves == Liveness::Up) {
        return Some("no disk is up".into());
    }
    let unplaced = |(id, pool, counts): &(
        _,
        quarry_common::map::Pool,
        quarry_common::wire::meta::admin::PgCounts,
    )| {
        let placed = counts.clean + counts.crowded + counts.degraded;
        (counts.unwritable > 0 || placed == 0)
            .then(|| format!("pool {id} '{}' accepts no writes yet", pool.name))
    };
    match status.pools.is_empty() {
        true => Some("no pool exists yet".into()),
        false => status.pools.iter().find_map(unplaced),
    }
}
