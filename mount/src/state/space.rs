//! Caches the capacity and free space that statfs(2) reports.

use quarry_client::{Client, Space};
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::quota::QuotaStatus;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// How long the cluster's space is cached.
const SPACE_TTL: Duration = Duration::from_secs(5);

/// How long quotas are cached. They are cheap to fetch, and fill much faster than a cluster.
const QUOTAS_TTL: Duration = Duration::from_secs(1);

/// Caches the cluster's space and the quotas of the inode that was asked about last.
#[derive(Debug, Default)]
pub struct SpaceCache {
    cluster: Mutex<Option<(Instant, Space)>>,
    quotas: Mutex<Option<(Instant, InodeId, Vec<QuotaStatus>)>>,
}

/// The statfs(2) figures for bytes or for inodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// The size of the cluster or of the quota.
    pub total: u64,
    /// The part of it that is not in use.
    pub free: u64,
    /// The part of that for which the cluster has space.
    pub available: u64,
}

impl Capacity {
    fn new(total: u64, free: u64, in_cluster: u64) -> Capacity {
        Capacity {
            total,
            free,
            available: in_cluster.min(free),
        }
    }
}

impl SpaceCache {
    /// The cluster's capacity and free space. While no disk reports, these are the last known figures: writes then wait
    /// for the dataservers, and do not fail for lack of space.
    ///
    /// # Errors
    /// Metaserver errors.
    pub async fn get(&self, client: &Client) -> Result<Space> {
        let mut known = self.cluster.lock().await;
        if let Some((asked_at, space)) = *known
            && asked_at.elapsed() < SPACE_TTL
        {
            return Ok(space);
        }
        let mut space = client.space().await?;
        if let (0, Some((_, last))) = (space.total, *known) {
            (space.total, space.free) = (last.total, last.free);
        }
        *known = (space.total > 0).then(|| (Instant::now(), space));
        Ok(space)
    }

    /// The bytes and the inodes that the quotas above an inode leave.
    ///
    /// # Errors
    /// Metaserver errors.
    pub async fn at(&self, client: &Client, inode: InodeId) -> Result<(Capacity, Capacity)> {
        let space = self.get(client).await?;
        let shown = space.within(&self.quotas(client, inode).await?);
        Ok((
            Capacity::new(shown.total, shown.free, space.free),
            Capacity::new(shown.files, shown.files_free, space.files_free),
        ))
    }

    async fn quotas(&self, client: &Client, inode: InodeId) -> Result<Vec<QuotaStatus>> {
        let mut known = self.quotas.lock().await;
        if let Some((asked_at, about, quotas)) = &*known
            && *about == inode
            && asked_at.elapsed() < QUOTAS_TTL
        {
            return Ok(quotas.clone());
        }
        let quotas = match client.visible_quotas(inode).await {
            Err(error) if error.code == Code::NotDirectory => {
                let dir = client.stat_inode(inode).await?.parent;
                // A deleted file is its own parent.
                if dir == inode { Vec::new() } else { client.visible_quotas(dir).await? }
            }
            quotas => quotas?,
        };
        *known = Some((Instant::now(), inode, quotas.clone()));
        Ok(quotas)
    }
}
