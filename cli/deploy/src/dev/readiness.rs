//! Waits until a development cluster accepts writes.

use super::directory::Topology;
use anyhow::{Result, bail};
use quarry_admin::status::missing;
use quarry_client::{Client, ClientFile, Options};
use quarry_command::error::UsageError;
use quarry_common::Code;
use quarry_common::ids::ServerId;
use std::time::{Duration, Instant};

/// How long a cluster may take to become ready.
pub const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a leader that has just refused a dataserver may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a dataserver fails to start because it, or its last disk, was removed from the cluster. The others then run
/// without it.
pub async fn is_retired(file: ClientFile, server: ServerId) -> bool {
    let ask = async {
        let client = Client::connect_with(file, Options::default()).await?;
        let is_removed = client
            .retirements()
            .await?
            .removed_servers
            .contains(&server);
        let mut servers = client.status().await?.servers.into_iter();
        let has_no_disk = servers.any(|one| one.server == server && one.disks.is_empty());
        client.close().await?;
        anyhow::Ok(is_removed || has_no_disk)
    };
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, Box::pin(ask)).await;
    matches!(answer, Ok(Ok(true)))
}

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
    let removed = client.retirements().await?.removed_servers;
    let removed = topology
        .servers()
        .filter(|server| removed.contains(server))
        .count();
    loop {
        let status = client.status().await?;
        let Some(missing) = missing(&status, topology.dataservers as usize - removed) else {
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
    while client.shard_count().await? > 1 {
        let mut shards = client.shard_status().await?.into_iter();
        match shards.find_map(|shard| shard.report.err()) {
            None => break,
            Some(error) if Instant::now() > until => bail!("the cluster is not ready: {error}"),
            Some(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
    Ok(client.close().await?)
}

/// Adds shards to a running cluster until it has `wanted`.
///
/// # Errors
/// It has more already, or a shard does not start.
pub async fn add_shards(file: ClientFile, wanted: u32) -> Result<()> {
    let client = Client::connect_with(file, Options::default()).await?;
    let until = Instant::now() + READY_TIMEOUT;
    loop {
        let count = client.shard_count().await?;
        if count == wanted {
            return Ok(client.close().await?);
        }
        if count > wanted {
            let text =
                format!("the cluster has {count} shards, and none can be removed: omit --shards");
            return Err(UsageError::new(text).into());
        }
        match Box::pin(client.add_shard(&[])).await {
            // A majority has made the cluster ready, and the other metaservers may still be starting.
            Err(error) if error.code == Code::Busy && Instant::now() < until => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Err(error) => return Err(error.into()),
            Ok(_) => {}
        }
    }
}
