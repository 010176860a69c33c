//! Finds disks that are much slower than the others, and keeps new data off one of them.

use super::Health;
use crate::controller::SLOW_FACTOR;
use crate::controller::counts::row_of;
use crate::controller::liveness::DiskLiveness;
use quarry_common::ids::{DiskId, Epoch, PgId, PoolId, ServerId};
use quarry_common::map::{ClusterMap, DiskState, MemberState, Row};
use quarry_common::wire::meta::workers::{SlowDisk, SyncTime};
use std::collections::BTreeMap;

/// No disk is slow below this sync time, so a hard disk is not slow next to SSDs.
const SLOW_MS_MIN: u64 = 200;

#[derive(Debug, Default)]
pub(super) struct Speeds {
    times: BTreeMap<ServerId, Vec<SyncTime>>,
    slow: Vec<SlowDisk>,
    /// The disk that has substitutes, and the topology for which that was decided.
    avoided: Option<(DiskId, Epoch)>,
    /// The groups of the latest candidate for that, and the disk and the topology for which they were listed.
    groups: Vec<(PoolId, PgId)>,
    groups_for: Option<(DiskId, Epoch)>,
}

impl Health {
    /// Replaces the sync times of a dataserver's disks.
    pub(crate) fn handle_sync_times(
        &mut self,
        map: &ClusterMap,
        server: ServerId,
        times: &[SyncTime],
    ) {
        let is_own = |time: &&SyncTime| {
            let disk = map.topology.disks.get(&time.disk);
            disk.is_some_and(|disk| disk.server == server)
        };
        let own = times.iter().filter(is_own).copied().collect();
        self.speeds.times.insert(server, own);
    }

    /// Decides which disks are slow, and which one is avoided.
    pub(crate) fn compare_speeds(&mut self, map: &ClusterMap) {
        let mut reported = std::mem::take(&mut self.speeds.times);
        for times in reported.values_mut() {
            times.retain(|time| self.liveness(time.disk) == DiskLiveness::Up);
        }
        let times = reported
            .values()
            .flatten()
            .map(|time| (time.disk, *time))
            .collect();
        let mut slow = find_slow(&times, &self.speeds.slow);
        let avoided = self.choose_avoided(map, &slow);
        for found in &mut slow {
            found.is_avoided = avoided == Some(found.disk);
        }
        let avoided = avoided.map(|disk| (disk, map.topology.changed_at));
        self.changed |= avoided != self.speeds.avoided;
        (self.speeds.times, self.speeds.slow, self.speeds.avoided) = (reported, slow, avoided);
    }

    /// Substitutes do not backfill, so a slow disk keeps its positions whenever a rebuild or a drain of one of its groups
    /// may need it.
    fn choose_avoided(&mut self, map: &ClusterMap, slow: &[SlowDisk]) -> Option<DiskId> {
        let topology = &map.topology;
        let slowest = slow.iter().max_by_key(|found| found.sync_ms)?.disk;
        let key @ (disk, decided_for) = self
            .speeds
            .avoided
            .unwrap_or((slowest, topology.changed_at));
        if decided_for != topology.changed_at || slow.iter().all(|found| found.disk != disk) {
            return None;
        }
        if self.speeds.groups_for.replace(key) != Some(key) {
            self.speeds.groups = groups_of(map, disk);
        }
        let is_calm = |id: DiskId| match topology.disks.get(&id).map(|disk| disk.state) {
            Some(DiskState::In) => self.liveness(id) == DiskLiveness::Up,
            Some(DiskState::Draining) => false,
            Some(DiskState::Out) | None => true,
        };
        let can_spare = |row: &Row| {
            let mut members = row.members.iter().flatten();
            row.chain()
                .chain(row.holders.iter().map(|holder| holder.disk))
                .all(is_calm)
                && (self.speeds.avoided.is_some()
                    || members.all(|member| member.state == MemberState::Complete))
        };
        let mut groups = self.speeds.groups.iter();
        groups
            .all(|(pool, pg)| can_spare(row_of(map, *pool, *pg)))
            .then_some(disk)
    }

    /// The disks that are much slower than the others.
    pub(crate) fn slow_disks(&self) -> Vec<SlowDisk> {
        self.speeds.slow.clone()
    }

    /// The disks that are not up for the planner. An avoided disk counts as on probation: it is used only if no other fits.
    pub(crate) fn not_up_for_placement(&self, map: &ClusterMap) -> BTreeMap<DiskId, DiskLiveness> {
        let avoided = self.speeds.avoided.map(|(disk, _)| disk);
        let disks = map
            .topology
            .disks
            .keys()
            .filter_map(|disk| match self.liveness(*disk) {
                DiskLiveness::Up => {
                    (avoided == Some(*disk)).then_some((*disk, DiskLiveness::Returning))
                }
                liveness => Some((*disk, liveness)),
            });
        disks.collect()
    }
}

/// The groups of which a disk is a member, or may be a target.
fn groups_of(map: &ClusterMap, disk: DiskId) -> Vec<(PoolId, PgId)> {
    let mut groups = Vec::new();
    for (id, pool) in &map.topology.pools {
        for pg in (0..pool.pg_count).map(PgId) {
            if pool
                .exceptions
                .get(&pg.0)
                .is_none_or(|named| named.contains(&disk))
                || row_of(map, *id, pg).chain().any(|member| member == disk)
            {
                groups.push((*id, pg));
            }
        }
    }
    groups
}

fn find_slow(times: &BTreeMap<DiskId, SyncTime>, before: &[SlowDisk]) -> Vec<SlowDisk> {
    let mut medians: Vec<u64> = times.values().map(|time| time.median_ms).collect();
    medians.sort_unstable();
    let Some(&peers_ms) = medians.get(medians.len().saturating_sub(1) / 2) else {
        return Vec::new();
    };
    let limit = peers_ms.saturating_mul(SLOW_FACTOR.into()).max(SLOW_MS_MIN);
    let is_slow = |time: &&SyncTime| {
        if before.iter().any(|found| found.disk == time.disk) {
            // Hysteresis, so that a disk near the limit does not flap.
            time.median_ms >= limit / 2
        } else {
            time.best_ms >= limit
        }
    };
    let describe = |time: &SyncTime| SlowDisk {
        disk: time.disk,
        sync_ms: time.median_ms,
        peers_ms,
        is_avoided: false,
    };
    times.values().filter(is_slow).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the best and the median time of each disk.
    fn slow(times: &[(u64, u64)], before: &[SlowDisk]) -> Vec<SlowDisk> {
        let times = (1..).map(DiskId).zip(times);
        let times = times.map(|(disk, &(best_ms, median_ms))| {
            (
                disk,
                SyncTime {
                    disk,
                    best_ms,
                    median_ms,
                },
            )
        });
        find_slow(&times.collect(), before)
    }

    #[test]
    fn only_a_disk_that_is_always_far_behind_the_others_is_slow() {
        for (case, times) in [
            ("a hard disk among SSDs", [(0, 1), (0, 1), (30, 60)]),
            ("a loaded machine", [(5, 400), (300, 500), (900, 2_000)]),
            ("some slow syncs", [(2, 3), (2, 3), (4, 900)]),
        ] {
            assert_eq!(slow(&times, &[]), [], "{case}");
        }
        let found = slow(&[(2, 3), (2, 3), (450, 460)], &[]);
        assert_eq!(
            (found.len(), found[0].disk, found[0].peers_ms),
            (1, DiskId(3), 3)
        );
        assert_eq!(slow(&[(2, 3), (2, 3), (4, 150)], &found).len(), 1);
        assert_eq!(slow(&[(2, 3), (2, 3), (4, 50)], &found), []);
    }
}
