//! Computes capacity and accounts for used space, for `df`, `status`, the dashboard and the metrics alike.

mod host_loss;
mod layout;
#[cfg(test)]
mod tests;

pub use host_loss::HostLoss;

use super::health::{available, awaits_reports, disks, is_out, used};
use super::meta::admin::{DiskStatus, Liveness, PgCounts, Status};
use super::meta::usage::{Breakdown, Usage, scale};
use crate::ids::{DiskId, PoolId};
use crate::limits::kept_from_clients;
use crate::map::rules::Rules;
use crate::map::{Pool, Redundancy, Topology};
use layout::Layout;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A pool is nearly full when less than this percentage of its size is available.
const NEARLY_FULL_PERCENT: u64 = 3;

/// Whether a disk is part of any sum: it is neither down nor out.
pub fn counts(disk: &DiskStatus) -> bool {
    disk.serves != Liveness::Down && !is_out(disk)
}

/// Bytes on disks, before redundancy and reserves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Raw {
    /// The capacity.
    pub total: u64,
    /// The used bytes.
    pub used: u64,
    /// The free bytes, including the trash.
    pub free: u64,
    /// Deleted chunks, which the disks drop when they need the space.
    pub trash: u64,
}

impl Raw {
    /// Sums those of the disks that [count](counts).
    pub fn of<'a>(disks: impl IntoIterator<Item = &'a DiskStatus>) -> Raw {
        let mut sum = Raw::default();
        disks.into_iter().for_each(|disk| sum.include(disk));
        sum
    }

    /// Sums the whole cluster.
    pub fn of_cluster(status: &Status) -> Raw {
        Raw::of(disks(status).map(|(_, disk)| disk))
    }

    /// Sums each device class. Disks without a class are left out.
    pub fn by_class(status: &Status, classes: &BTreeMap<DiskId, String>) -> BTreeMap<String, Raw> {
        let mut sums: BTreeMap<String, Raw> = BTreeMap::new();
        for (_, disk) in disks(status) {
            if let Some(class) = classes.get(&disk.disk) {
                sums.entry(class.clone()).or_default().include(disk);
            }
        }
        sums
    }

    fn include(&mut self, disk: &DiskStatus) {
        if counts(disk) {
            self.total = self.total.saturating_add(disk.report.total);
            self.used = self.used.saturating_add(used(disk));
            self.free = self.free.saturating_add(disk.report.free);
            self.trash = self.trash.saturating_add(disk.report.trash);
        }
    }
}

/// The file data that fits under these rules: on empty disks, and in the space that is free now.
pub fn size_and_available(
    status: &Status,
    topology: &Topology,
    redundancy: Redundancy,
    rules: &Rules<'_>,
) -> (u64, u64) {
    let layout = Layout::new(status, topology, redundancy, rules);
    (layout.storable(usable), layout.storable(available))
}

/// The space for new data, which goes to the first pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSpace {
    /// The file data that fits on empty disks.
    pub size: u64,
    /// The file data that still fits.
    pub available: u64,
    /// The files and directories.
    pub inodes: u64,
    /// Whether disks are left out because the leader has yet to hear from them.
    pub awaits_reports: bool,
    /// Milliseconds since the leader took over.
    pub leads_for_ms: u64,
}

impl ClusterSpace {
    /// Sums the disks of a status. `topology` supplies racks and zones.
    pub fn of(status: &Status, topology: &Topology) -> ClusterSpace {
        let (size, available) = status.pools.first().map_or((0, 0), |(_, pool, _)| {
            size_and_available(status, topology, pool.redundancy, &Rules::of(pool))
        });
        ClusterSpace {
            size,
            available,
            inodes: status.files + status.directories,
            awaits_reports: awaits_reports(status),
            leads_for_ms: status.leads_for_ms,
        }
    }
}

/// The bytes that clients could write to the disk if it were empty.
fn usable(disk: &DiskStatus) -> u64 {
    disk.report.total - kept_from_clients(disk.report.total)
}

/// The space of one pool. Pools that share disks compete for the same free space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolCapacity {
    /// The pool.
    pub pool: PoolId,
    /// The pool's name.
    pub name: String,
    /// The file data that it could hold on empty disks.
    pub size: u64,
    /// The file data that still fits.
    pub available: u64,
    /// The bytes of its replicas or fragments on the disks that count.
    pub stored: Breakdown,
    /// The host with the smallest share of its space left.
    pub fullest_host: Option<String>,
    /// The predicted effect of the loss of a host.
    pub host_loss: HostLoss,
}

impl PoolCapacity {
    /// Whether writes are about to fail for lack of space.
    pub fn is_nearly_full(&self) -> bool {
        self.available < scale(self.size, NEARLY_FULL_PERCENT, 100)
    }
}

/// The space of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// The sums over its disks.
    pub raw: Raw,
    /// The part of the used space that the chunks of all pools explain.
    pub stored: Breakdown,
    /// The space of each pool, in the order of the status.
    pub pools: Vec<PoolCapacity>,
}

impl Capacity {
    /// Combines the reports of the disks with the usage of the shards. `topology` supplies racks and zones.
    pub fn of(status: &Status, topology: &Topology, usage: &Usage) -> Capacity {
        let mut pools = Vec::new();
        let mut loads = Vec::new();
        let mut all = Breakdown::default();
        for (id, pool, groups) in &status.pools {
            let layout = Layout::new(status, topology, pool.redundancy, &Rules::of(pool));
            let per_member = usage.pools.get(id).copied().unwrap_or_default();
            let stored = per_member.scaled(members_up(pool, groups), pool.pg_count.into());
            all += stored;
            pools.push(PoolCapacity {
                pool: *id,
                name: pool.name.clone(),
                size: layout.storable(usable),
                available: layout.storable(available),
                stored,
                fullest_host: layout.fullest_host().map(str::to_owned),
                host_loss: HostLoss::Unknown,
            });
            loads.push(host_loss::Load {
                layout,
                per_member: per_member.retained(),
                stored: stored.retained(),
            });
        }
        for (pool, outcome) in pools.iter_mut().zip(host_loss::predict(&loads)) {
            // The data of the missing shards could make the difference.
            if outcome != HostLoss::Fits || usage.unmeasured.is_empty() {
                pool.host_loss = outcome;
            }
        }
        Capacity {
            raw: Raw::of_cluster(status),
            stored: all,
            pools,
        }
    }

    /// The used space that no measured chunk explains: indexes, uncommitted writes, surplus replicas, foreign files.
    pub fn other(&self) -> u64 {
        self.raw.used.saturating_sub(self.stored.total())
    }

    /// Each kind of occupied space, under its name in JSON and in the metrics.
    pub fn kinds(&self) -> [(&'static str, u64); 7] {
        [
            ("live", self.stored.live),
            ("undelete", self.stored.undelete),
            ("snapshots", self.stored.snapshots),
            ("overwritten", self.stored.overwritten),
            ("garbage", self.stored.garbage),
            ("other", self.other()),
            ("trash", self.raw.trash),
        ]
    }
}

/// The complete replicas or fragments on disks that are up, summed over the readable groups of a pool.
fn members_up(pool: &Pool, groups: &PgCounts) -> u64 {
    // The first k fragments count as one copy.
    let more = (pool.redundancy.members() - pool.redundancy.copies()) as u64;
    let readable = (0u64..).zip(groups.copies).skip(1);
    readable
        .map(|(copies, count)| (copies + more) * u64::from(count))
        .sum()
}
