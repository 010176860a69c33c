//! Derives from the disks' reports how many placement groups may move at once, and onto which disks.

use quarry_common::ids::DiskId;
use quarry_common::limits::{CHUNK_LEN_MAX, kept_from_clients, kept_from_copies};
use quarry_common::map::rules::Rules;
use quarry_common::map::{ClusterMap, Pool};
use quarry_common::wire::meta::DiskReport;
use std::collections::{BTreeMap, BTreeSet};

/// No move fills a disk beyond this percentage. Rebuilds may.
pub const FULL_PERCENT: u64 = 90;

/// A nearly full disk is given groups again once it has this percentage more free, so that it does not flap.
const REOPEN_PERCENT: u64 = 2;

/// The data of the moves in which one disk takes part at a time. A rebuild or a pause waits for no more than this.
const MOVING_BYTES_MAX: u64 = 64 << 30;

/// The bounds on one disk's concurrent moves, in groups: enough to keep it busy between two heartbeats, however large or
/// small the groups are.
const MOVES_MIN: u32 = 4;
const MOVES_MAX: u32 = 64;

/// The free bytes below which a disk is about to refuse clients. It lies halfway between where background copies stop
/// and where a chunk no longer fits, so that copies alone never reach it.
pub(crate) fn critical_free(total: u64) -> u64 {
    let full = kept_from_clients(total) + u64::from(CHUNK_LEN_MAX);
    full.max(full.midpoint(kept_from_copies(total)))
}

/// The space on the disks, in placement groups. The default stands for empty disks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// The limit on the moves of one disk, if the size of the groups lowers it.
    moves_max: Option<u32>,
    /// The groups for which a disk has space, if they are fewer than that limit.
    fitting: BTreeMap<DiskId, u32>,
    /// Disks that are given no further groups.
    pub(super) full: BTreeSet<DiskId>,
    /// Full disks that give their groups away, from [`critical_free`] until background copies would fit again.
    pub(super) shedding: BTreeSet<DiskId>,
    /// Disks that are too full for clients. Their unfinished groups go elsewhere.
    pub(super) overfull: BTreeSet<DiskId>,
}

impl Space {
    /// The space after these reports. A disk with a `total` of zero has not reported yet.
    pub fn after(&self, map: &ClusterMap, reports: &[(DiskId, &DiskReport)]) -> Space {
        let pools = map.topology.pools.values();
        let lens: Vec<_> = pools
            .map(|pool| (Rules::of(pool), group_len(map, pool, reports)))
            .collect();
        let groups = |bytes: u64, len: Option<u64>| {
            (bytes / len.unwrap_or(0).max(1)).min(u64::from(MOVES_MAX)) as u32
        };
        let largest = lens.iter().map(|(_, len)| *len).max();
        let moves_max = groups(MOVING_BYTES_MAX, largest).max(MOVES_MIN);
        let mut space = Space {
            moves_max: Some(moves_max),
            ..Space::default()
        };
        for (disk, DiskReport { total, free, .. }) in reports {
            let own = lens.iter().filter(|(rules, _)| rules.allows(*disk));
            let len = own.map(|(_, len)| *len).max();
            let kept = kept_from_copies(*total);
            let sheds =
                *free < kept && (*free < critical_free(*total) || self.shedding.contains(disk));
            if sheds {
                space.shedding.insert(*disk);
            }
            let reserve = if sheds || self.full.contains(disk) {
                kept + total / 100 * REOPEN_PERCENT
            } else {
                total / 100 * (100 - FULL_PERCENT)
            };
            let fitting = groups(free.saturating_sub(reserve), len);
            if fitting < moves_max {
                space.fitting.insert(*disk, fitting);
            }
            if *total > 0 && fitting == 0 {
                space.full.insert(*disk);
            }
            if *free < kept_from_clients(*total) {
                space.overfull.insert(*disk);
            }
        }
        space
    }

    /// The moves in which one disk may take part at a time.
    pub(crate) fn moves_max(&self) -> u32 {
        self.moves_max.unwrap_or(MOVES_MAX)
    }

    /// Whether a disk that is receiving `incoming` groups has space for one more.
    pub(crate) fn fits(&self, disk: DiskId, incoming: u32) -> bool {
        self.fitting
            .get(&disk)
            .is_none_or(|fitting| incoming < *fitting)
    }

    /// Whether a disk is too full for clients.
    pub(crate) fn is_overfull(&self, disk: DiskId) -> bool {
        self.overfull.contains(&disk)
    }
}

/// An upper estimate of the bytes that one member holds of a group. The used space of a file system may include other
/// data, and all of it may belong to this pool.
fn group_len(map: &ClusterMap, pool: &Pool, reports: &[(DiskId, &DiskReport)]) -> u64 {
    let pools = map.topology.pools.values();
    let chunk_len = pools.map(|pool| pool.chunk_len_max).max();
    let chunk_len = u64::from(chunk_len.unwrap_or(0));
    let replicas = u64::from(pool.pg_count) * pool.redundancy.members() as u64;
    let rules = Rules::of(pool);
    let own = reports.iter().filter(|(disk, _)| rules.allows(*disk));
    let used = own.map(|(_, report)| {
        let used = report.total.saturating_sub(report.free);
        used.min(report.chunks.saturating_mul(chunk_len))
    });
    used.fold(0, u64::saturating_add) / replicas.max(1)
}
