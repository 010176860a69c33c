//! Finds the placement groups that each disk backfills, with one scan of a new map for all disks and their workers.

use super::core::Group;
use quarry_common::ids::{DiskId, PgId};
use quarry_common::map::backfill::may_backfill;
use quarry_common::map::{ClusterMap, MemberState, Row};
use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

type ByDisk = BTreeMap<DiskId, Vec<Group>>;

/// The groups that each of the wanted disks should backfill.
pub fn groups_by_disk(map: &ClusterMap, is_wanted: impl Fn(DiskId) -> bool) -> ByDisk {
    let mut found = ByDisk::new();
    for (&pool, rows) in &map.rows {
        for (pg, row) in (0..).map(PgId).zip(rows) {
            for member in row.members.iter().flatten() {
                let disk = member.disk;
                if member.state == MemberState::Filling
                    && is_wanted(disk)
                    && may_backfill(map, pool, pg, disk)
                {
                    found.entry(disk).or_default().push((pool, pg));
                }
            }
        }
    }
    found
}

/// The groups that one disk should backfill.
pub(super) fn groups_of(map: &ClusterMap, disk: DiskId) -> Vec<Group> {
    groups_by_disk(map, |other| other == disk)
        .remove(&disk)
        .unwrap_or_default()
}

pub(super) fn row_of(map: &ClusterMap, (pool, pg): Group) -> Option<&Row> {
    map.rows.get(&pool)?.get(pg.0 as usize)
}

/// The groups of one dataserver's disks, for the latest map that was asked about.
#[derive(Default)]
pub(crate) struct FillingGroups(Mutex<(Weak<ClusterMap>, ByDisk)>);

impl FillingGroups {
    /// The groups that `disk` should backfill.
    pub fn of(&self, map: &Arc<ClusterMap>, disk: DiskId) -> Vec<Group> {
        let server_of = |disk| map.topology.disks.get(&disk).map(|found| found.server);
        let Some(server) = server_of(disk) else {
            return Vec::new();
        };
        let (scanned, groups) = &mut *lock(&self.0);
        if !std::ptr::eq(scanned.as_ptr(), Arc::as_ptr(map)) {
            (*scanned, *groups) = (Arc::downgrade(map), ByDisk::new());
        }
        if !groups.contains_key(&disk) {
            groups.extend(map.disks_of(server).map(|(own, _)| (own, Vec::new())));
            groups.extend(groups_by_disk(map, |other| {
                server_of(other) == Some(server)
            }));
        }
        groups.get(&disk).cloned().unwrap_or_default()
    }
}
