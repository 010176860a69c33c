//! Classifies the disks and placement groups (PGs) of a [`Status`]. The health model in `quarry-admin` and the
//! metaserver's metrics both apply these rules, so that commands, the dashboard and alerts agree.

use crate::limits::kept_from_clients;
use crate::map::{DiskState, Pool};
use crate::wire::meta::admin::{DiskStatus, Liveness, PgCounts, ServerStatus, Status};

/// The PGs of a pool that lack replicas on disks that are up. In an erasure pool, the fragments that a read needs count
/// as one replica, and each further fragment as another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortfall {
    /// PGs with no replica.
    pub unavailable: u32,
    /// PGs with one replica, in a pool that should have more.
    pub last_replica: u32,
    /// PGs with several replicas, but fewer than the pool should have.
    pub reduced: u32,
}

impl Shortfall {
    /// Classifies the PGs of a pool.
    pub fn of(pool: &Pool, counts: &PgCounts) -> Shortfall {
        // A pool that is not in use has no chunks that could lack a replica.
        let wanted = if pool.in_use { pool.redundancy.copies() } else { 0 };
        let mut lacking = counts.copies.into_iter().take(wanted);
        Shortfall {
            unavailable: lacking.next().unwrap_or(0),
            last_replica: lacking.next().unwrap_or(0),
            reduced: lacking.fold(0, u32::saturating_add),
        }
    }

    /// All PGs that lack a replica.
    pub fn total(self) -> u32 {
        let readable = self.last_replica.saturating_add(self.reduced);
        self.unavailable.saturating_add(readable)
    }
}

/// Whether a PG of any pool lacks a replica.
pub fn lacks_replicas(status: &Status) -> bool {
    let mut pools = status.pools.iter();
    pools.any(|(_, pool, counts)| Shortfall::of(pool, counts).total() > 0)
}

/// Each disk with its server.
pub fn disks(status: &Status) -> impl Iterator<Item = (&ServerStatus, &DiskStatus)> {
    let servers = status.servers.iter();
    servers.flat_map(|server| server.disks.iter().map(move |disk| (server, disk)))
}

/// Whether the disk was down for so long that its data is being, or has been, rebuilt elsewhere.
pub fn is_out(disk: &DiskStatus) -> bool {
    disk.state == DiskState::Out
}

/// Whether the disk is out and a newer one uses its directory. It then needs no attention.
pub fn is_replaced(server: &ServerStatus, disk: &DiskStatus) -> bool {
    let is_successor =
        |other: &DiskStatus| other.disk > disk.disk && other.report.path == disk.report.path;
    is_out(disk) && server.disks.iter().any(is_successor)
}

/// Whether the disk has reported to this leader. Until then its capacity is zero.
pub fn has_reported(disk: &DiskStatus) -> bool {
    disk.report.total > 0
}

/// Whether a new leader has yet to hear from a disk or to mark it down. Sums over the disks are incomplete until then.
#[doc(hidden)]
pub fn awaits_reports(status: &Status) -> bool {
    disks(status).any(|(_, disk)| disk.serves == Liveness::Unknown)
}

/// Bytes in use on a disk.
pub fn used(disk: &DiskStatus) -> u64 {
    disk.report.total.saturating_sub(disk.report.free)
}

/// The share of a disk's capacity that is in use, in per cent.
pub fn used_percent(disk: &DiskStatus) -> u64 {
    let share = (u128::from(used(disk)) * 100).checked_div(u128::from(disk.report.total));
    share.unwrap_or(0) as u64
}

/// Bytes that clients may still write to a disk.
pub fn available(disk: &DiskStatus) -> u64 {
    let kept = kept_from_clients(disk.report.total);
    disk.report.free.saturating_sub(kept)
}
