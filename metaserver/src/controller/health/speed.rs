//! Finds disks that are much slower than the others, and keeps new data off one of them.

use super::Health;
use crate::controller::liveness::DiskLiveness;
use quarry_common::ids::{DiskId, Epoch, ServerId};
use quarry_common::map::{ClusterMap, DiskState, MemberState};
use quarry_common::wire::meta::workers::{SlowDisk, SyncTime};
use std::collections::BTreeMap;

/// No disk is slow below this sync time, so a hard disk is not slow next to SSDs.
const SLOW_MS_MIN: u64 = 200;

/// A disk is slow if its best recent sync took this many times as long as a typical sync in the cluster.
const SLOW_FACTOR: u64 = 10;

#[derive(Debug, Default)]
pub(super) struct Speeds {
    times: BTreeMap<DiskId, SyncTime>,
    slow: Vec<SlowDisk>,
    /// The disk that has substitutes, and the topology for which that was decided.
    avoided: Option<(DiskId, Epoch)>,
}

impl Health {
    /// Replaces the sync times of a dataserver's disks.
    pub(crate) fn handle_sync_times(
        &mut self,
        map: &ClusterMap,
        server: ServerId,
        times: &[SyncTime],
    ) {
        for (disk, _) in map.disks_of(server) {
            match times.iter().find(|time| time.disk == disk) {
                Some(time) => self.speeds.times.insert(disk, *time),
                None => self.speeds.times.remove(&disk),
            };
        }
    }

    /// Decides which disks are slow, and which one is avoided.
    pub(crate) fn compare_speeds(&mut self, map: &ClusterMap) {
        let mut times = std::mem::take(&mut self.speeds.times);
        times.retain(|disk, _| self.liveness(*disk) == DiskLiveness::Up);
        let mut slow = find_slow(&times, &self.speeds.slow);
        let avoided = self.choose_avoided(map, &slow);
        for found in &mut slow {
            found.is_avoided = avoided == Some(found.disk);
        }
        let avoided = avoided.map(|disk| (disk, map.topology.changed_at));
        self.changed |= avoided != self.speeds.avoided;
        self.speeds = Speeds {
            times,
            slow,
            avoided,
        };
    }

    /// Substitutes do not backfill, so a slow disk keeps its positions whenever a rebuild or a drain may need it.
    fn choose_avoided(&self, map: &ClusterMap, slow: &[SlowDisk]) -> Option<DiskId> {
        let is_calm = map
            .topology
            .disks
            .iter()
            .all(|(id, disk)| match disk.state {
                DiskState::In => self.liveness(*id) == DiskLiveness::Up,
                DiskState::Draining => false,
                DiskState::Out => true,
            });
        let slowest = slow
            .iter()
            .max_by_key(|found| found.sync_ms)
            .filter(|_| is_calm)?;
        if let Some((disk, decided_for)) = self.speeds.avoided {
            let is_slow = slow.iter().any(|found| found.disk == disk);
            return (is_slow && decided_for == map.topology.changed_at).then_some(disk);
        }
        let rows = map.rows.values().flat_map(|rows| rows.iter());
        let mut members = rows.flat_map(|row| row.members.iter().flatten());
        members
            .all(|member| member.state == MemberState::Complete)
            .then_some(slowest.disk)
    }

    /// The disks that are much slower than the others.
    pub(crate) fn slow_disks(&self) -> Vec<SlowDisk> {
        self.speeds.slow.clone()
    }

    /// [`Health::liveness`] for the planner. An avoided disk counts as on probation: it is used only if no other fits.
    pub(crate) fn liveness_for_placement(&self, disk: DiskId) -> DiskLiveness {
        match (self.liveness(disk), self.speeds.avoided) {
            (DiskLiveness::Up, Some((avoided, _))) if avoided == disk => DiskLiveness::Returning,
            (liveness, _) => liveness,
        }
    }
}

fn find_slow(times: &BTreeMap<DiskId, SyncTime>, before: &[SlowDisk]) -> Vec<SlowDisk> {
    let mut medians: Vec<u64> = times.values().map(|time| time.median_ms).collect();
    medians.sort_unstable();
    let Some(&peers_ms) = medians.get(medians.len().saturating_sub(1) / 2) else {
        return Vec::new();
    };
    let limit = peers_ms.saturating_mul(SLOW_FACTOR).max(SLOW_MS_MIN);
    let is_slow = |time: &&SyncTime| match before.iter().any(|found| found.disk == time.disk) {
        // Hysteresis, so that a disk near the limit does not flap.
        true => time.median_ms >= limit / 2,
        false => time.best_ms >= limit,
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
