//! Computes the cluster's capacity and free space, as df(1) shows them.

use crate::client::Client;
use crate::meta::unexpected;
use quarry_common::error::{Code, Result};
use quarry_common::ids::ShardId;
use quarry_common::map::rules::{Domain, Rules};
use quarry_common::map::{ClusterMap, Pool, Redundancy, Topology};
use quarry_common::wire::capacity::{ClusterSpace, size_and_available};
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::quota::QuotaStatus;
use quarry_common::wire::meta::usage::Usage;
use quarry_common::wire::meta::{AdminOp, Status};
use std::sync::Arc;

/// The number of free inodes to report. Only space limits them.
const FILES_FREE: u64 = 1 << 40;

/// Space as a user sees it: in bytes of file data, not of replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Space {
    /// The capacity in bytes.
    pub total: u64,
    /// Bytes that can still be stored: 0 when writes fail with `ENOSPC`.
    pub free: u64,
    /// The total number of inodes, used and free.
    pub files: u64,
    /// The number of free inodes.
    pub files_free: u64,
}

impl Space {
    /// Computes the space for new data from the disks in a status. A status names no racks or zones, so prefer
    /// [`Client::space`] if the pool spreads over those.
    pub fn of(status: &Status) -> Space {
        Space::for_new_data(status, &Topology::default())
    }

    /// Computes the space in bytes of file data that is stored with this redundancy, on all disks.
    pub fn at(status: &Status, redundancy: Redundancy) -> Space {
        let rules = Rules {
            disks: None,
            domain: Domain::Host,
            per_domain: 1,
            may_crowd: redundancy.scheme().is_none(),
            next_min_members: None,
            is_closed: false,
        };
        Space::under(status, &Topology::default(), redundancy, &rules)
    }

    /// Computes the space of a pool, within its device class and failure domains.
    #[doc(hidden)]
    pub fn in_pool(status: &Status, topology: &Topology, pool: &Pool) -> Space {
        Space::under(status, topology, pool.redundancy, &Rules::of(pool))
    }

    /// Computes the space of the first pool, which takes all new data.
    #[doc(hidden)]
    pub fn for_new_data(status: &Status, topology: &Topology) -> Space {
        let single = Redundancy::Replicated {
            replicas: 1,
            min_members: 1,
        };
        match status.pools.first() {
            Some((_, pool, _)) => Space::in_pool(status, topology, pool),
            None => Space::at(status, single),
        }
    }

    /// Converts the figures that the leader has computed.
    #[doc(hidden)]
    pub fn of_cluster(space: ClusterSpace) -> Space {
        Space {
            total: space.size,
            free: space.available,
            files: space.inodes.saturating_add(FILES_FREE),
            files_free: FILES_FREE,
        }
    }

    /// Replaces the bytes and the inodes by those of the quota that has the fewest left, if one limits them. A quota
    /// may have more left than the cluster.
    #[doc(hidden)]
    pub fn within(self, quotas: &[QuotaStatus]) -> Space {
        let left =
            |limit: Option<u64>, used| limit.map(|limit| (limit.saturating_sub(used), limit));
        let bytes = quotas
            .iter()
            .filter_map(|it| left(it.quota.bytes, it.bytes));
        let files = quotas
            .iter()
            .filter_map(|it| left(it.quota.files, it.files));
        let (free, total) = bytes.min().unwrap_or((self.free, self.total));
        let (files_free, files) = files.min().unwrap_or((self.files_free, self.files));
        Space {
            total,
            free,
            files,
            files_free,
        }
    }

    fn under(
        status: &Status,
        topology: &Topology,
        redundancy: Redundancy,
        rules: &Rules<'_>,
    ) -> Space {
        let (total, free) = size_and_available(status, topology, redundancy, rules);
        Space {
            total,
            free,
            files: status.files + status.directories + FILES_FREE,
            files_free: FILES_FREE,
        }
    }
}

impl Client {
    /// Returns the cluster's capacity and free space.
    ///
    /// # Errors
    /// Those of any metaserver request.
    pub async fn space(&self) -> Result<Space> {
        self.cluster_space().await.map(Space::of_cluster)
    }

    /// Returns a map whose racks and zones are as new as `status`, if any pool depends on them.
    ///
    /// # Errors
    /// Those of any metaserver request.
    #[doc(hidden)]
    pub async fn map_for(&self, status: &Status) -> Result<Arc<ClusterMap>> {
        let mut pools = status.pools.iter();
        if pools.all(|(_, pool, _)| Rules::of(pool).domain == Domain::Host) {
            return Ok(self.map());
        }
        Box::pin(self.map_with_rows(status.epoch)).await
    }

    /// Returns each pool's chunk usage by purpose. A leader before release 0.3.0 has no measurement.
    ///
    /// # Errors
    /// Those of any metaserver request.
    #[doc(hidden)]
    pub async fn chunk_usage(&self) -> Result<Usage> {
        match self.admin(AdminOp::Usage).await {
            Ok(AdminReply::Usage(usage)) => Ok(usage),
            Ok(_) => Err(unexpected("the usage of the pools")),
            Err(error) if error.code == Code::NotSupported => Ok(Usage::unknown(ShardId::FIRST)),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::InodeId;
    use quarry_common::wire::meta::quota::Quota;

    #[test]
    fn the_quota_with_the_least_left_is_shown() {
        let cluster = Space {
            total: 1_000,
            free: 400,
            files: 9,
            files_free: 7,
        };
        let status = |&(limit, bytes): &(u64, u64)| QuotaStatus {
            dir: InodeId::ROOT,
            path: Vec::new(),
            quota: Quota {
                bytes: Some(limit),
                files: None,
            },
            bytes,
            files: 1,
            spans_shards: false,
        };
        let shown = |quotas: &[(u64, u64)]| {
            let space = cluster.within(&Vec::from_iter(quotas.iter().map(status)));
            (space.total, space.free, space.files_free)
        };
        assert_eq!(shown(&[]), (1_000, 400, 7));
        assert_eq!(shown(&[(100, 10), (300, 250)]), (300, 50, 7));
        assert_eq!(shown(&[(100, 150)]), (100, 0, 7));
        assert_eq!(shown(&[(9_000, 100)]), (9_000, 8_900, 7));
    }
}
