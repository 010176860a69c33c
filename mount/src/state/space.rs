//! Caches the capacity and free space that statfs(2) reports.

use quarry_client::{Client, Space};
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::quota::QuotaStatus;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// How long the cluster's space is cached, because computing it fetches the whole cluster status.
const GOOD_FOR: Duration = Duration::from_secs(5);

/// How long quotas are cached. They are cheap to fetch, and fill much faster than a cluster.
const QUOTAS_GOOD_FOR: Duration = Duration::from_secs(1);

/// Caches the cluster's space and the quotas of the mounted directory.
#[derive(Debug, Default)]
pub struct SpaceCache {
    cluster: Mutex<Option<(Instant, Space)>>,
    quotas: Mutex<Option<(Instant, Vec<QuotaStatus>)>>,
}

/// What statfs(2) reports of bytes or of inodes.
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
    /// The quota with the least left, of those given as limit and usage, or else the cluster's total and free amount.
    fn of((total, available): (u64, u64), quotas: impl Iterator<Item = (u64, u64)>) -> Capacity {
        let left = quotas.map(|(limit, used)| (limit.saturating_sub(used), limit));
        let (free, total) = left.min().unwrap_or((available, total));
        Capacity {
            total,
            free,
            available: available.min(free),
        }
    }
}

impl SpaceCache {
    /// The cluster's capacity and free space.
    ///
    /// # Errors
    /// Those of any metaserver request.
    pub async fn get(&self, client: &Client) -> Result<Space> {
        let mut known = self.cluster.lock().await;
        if let Some((asked_at, space)) = *known
            && asked_at.elapsed() < GOOD_FOR
        {
            return Ok(space);
        }
        let space = client.space().await?;
        *known = Some((Instant::now(), space));
        Ok(space)
    }

    /// The bytes and the inodes of a mount of the directory `root`.
    ///
    /// # Errors
    /// Those of any metaserver request.
    pub async fn of_mount(&self, client: &Client, root: InodeId) -> Result<(Capacity, Capacity)> {
        let space = self.get(client).await?;
        let quotas = self.quotas(client, root).await?;
        let bytes = quotas
            .iter()
            .filter_map(|status| Some((status.quota.bytes?, status.bytes)));
        let files = quotas
            .iter()
            .filter_map(|status| Some((status.quota.files?, status.files)));
        Ok((
            Capacity::of((space.total, space.free), bytes),
            Capacity::of((space.files, space.files_free), files),
        ))
    }

    async fn quotas(&self, client: &Client, root: InodeId) -> Result<Vec<QuotaStatus>> {
        let mut known = self.quotas.lock().await;
        if let Some((asked_at, quotas)) = &*known
            && asked_at.elapsed() < QUOTAS_GOOD_FOR
        {
            return Ok(quotas.clone());
        }
        // Older metaservers have no quotas, and `df` also works on a directory that is closed or gone.
        let is_none = |code| matches!(code, Code::NotSupported | Code::AccessDenied | Code::Stale);
        let quotas = match client.quotas_inode(root).await {
            Err(error) if is_none(error.code) => Vec::new(),
            quotas => quotas?,
        };
        *known = Some((Instant::now(), quotas.clone()));
        Ok(quotas)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_with_the_least_left_is_shown() {
        let shown = |quotas: &[(u64, u64)]| {
            let capacity = Capacity::of((1_000, 400), quotas.iter().copied());
            (capacity.total, capacity.free, capacity.available)
        };
        assert_eq!(shown(&[]), (1_000, 400, 400));
        assert_eq!(shown(&[(100, 10), (300, 250)]), (300, 50, 50));
        assert_eq!(shown(&[(100, 150)]), (100, 0, 0));
        assert_eq!(shown(&[(9_000, 100)]), (9_000, 8_900, 400));
    }
}
