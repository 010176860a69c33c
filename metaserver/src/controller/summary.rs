//! Caches the counts of placement groups for status requests, which every `df` on a mount sends.
//!
//! Computing a group's target hashes every disk, which takes seconds for all groups of a large cluster. So it is done only for
//! the groups whose row changed, or for all when the topology changed.

use super::counts::{PlacementFlags, groups_per_disk, tally};
use quarry_common::ids::{DiskId, PgId, PoolId};
use quarry_common::map::rules::without_targets;
use quarry_common::map::{ClusterMap, Pool};
use quarry_common::wire::meta::admin::PgCounts;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// What status requests derive from the cluster map.
#[derive(Debug, Default)]
pub struct MapSummary {
    map: Arc<ClusterMap>,
    flags: BTreeMap<PoolId, Vec<PlacementFlags>>,
    groups: HashMap<DiskId, u32>,
    /// The readable disks for which `pools` was counted; `None` after the map changed.
    counted_for: Option<HashSet<DiskId>>,
    pools: Vec<(PoolId, Pool, PgCounts)>,
    /// How many groups were placed, and how many were counted.
    #[cfg(test)]
    work: (u32, u32),
}

impl MapSummary {
    /// Takes over `map`. Does nothing if its epoch is the same as before.
    pub fn update(&mut self, map: &Arc<ClusterMap>) {
        if map.epoch == self.map.epoch {
            return;
        }
        let mut known = std::mem::take(&mut self.flags);
        if map.topology != self.map.topology {
            known.clear();
        }
        for (id, pool) in &map.topology.pools {
            let flags = (0..pool.pg_count).map(|pg| {
                let at = pg as usize;
                let [before, now] = [&self.map, map].map(|map| map.rows.get(id)?.get(at));
                match known.get(id) {
                    Some(known) if before == now => known[at],
                    _ => {
                        #[cfg(test)]
                        {
                            self.work.0 += 1;
                        }
                        PlacementFlags::of(map, *id, pool, PgId(pg))
                    }
                }
            });
            let flags = flags.collect();
            self.flags.insert(*id, flags);
        }
        self.groups = groups_per_disk(map);
        (self.map, self.counted_for) = (Arc::clone(map), None);
    }

    /// The number of groups of which each disk is a member.
    pub fn groups_per_disk(&self) -> &HashMap<DiskId, u32> {
        &self.groups
    }

    /// The pools with their counts while the disks in `up` are readable. Their targets, which can be large, are left out.
    pub fn pools(&mut self, up: HashSet<DiskId>) -> Vec<(PoolId, Pool, PgCounts)> {
        if self.counted_for.as_ref() != Some(&up) {
            self.pools.clear();
            for (id, flags) in &self.flags {
                let pool = &self.map.topology.pools[id];
                let counts = tally(&self.map, *id, pool, flags, |disk| up.contains(&disk));
                self.pools.push((*id, without_targets(pool), counts));
                #[cfg(test)]
                {
                    self.work.1 += pool.pg_count;
                }
            }
            self.counted_for = Some(up);
        }
        self.pools.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::count;
    use crate::controller::counts::tests::cluster;
    use quarry_common::map::{DiskState, MemberState};

    const POOL: PoolId = PoolId(1);

    /// Answers one request, checks it against a full count, and returns the groups that were placed and counted for it.
    fn work(summary: &mut MapSummary, map: &ClusterMap, down: Option<DiskId>) -> (u32, u32) {
        let disks = map.topology.disks.keys().copied();
        let up: HashSet<DiskId> = disks.filter(|disk| Some(*disk) != down).collect();
        let pool = map.pool(POOL).unwrap();
        let counts = count(map, POOL, pool, |disk| up.contains(&disk));
        summary.update(&Arc::new(map.clone()));
        assert_eq!(summary.pools(up), [(POOL, pool.clone(), counts)]);
        assert_eq!(*summary.groups_per_disk(), groups_per_disk(map));
        std::mem::take(&mut summary.work)
    }

    fn warm() -> (MapSummary, ClusterMap) {
        let (mut summary, map) = (MapSummary::default(), cluster(5));
        assert_eq!(work(&mut summary, &map, None), (16, 16));
        (summary, map)
    }

    #[test]
    fn a_repeated_request_visits_no_group() {
        let (mut summary, map) = warm();
        assert_eq!(work(&mut summary, &map, None), (0, 0));
    }

    #[test]
    fn a_disk_that_goes_down_shows_at_once_without_placing_any_group() {
        let (mut summary, map) = warm();
        assert_eq!(work(&mut summary, &map, Some(DiskId(2))), (0, 16));
        assert_eq!(work(&mut summary, &map, Some(DiskId(2))), (0, 0));
        assert_eq!(work(&mut summary, &map, None), (0, 16));
    }

    #[test]
    fn a_changed_row_places_one_group_and_a_changed_topology_all() {
        let (mut summary, mut map) = warm();
        map.epoch = map.epoch.next();
        let member = map.rows.get_mut(&POOL).unwrap()[3].members[0].as_mut();
        member.unwrap().state = MemberState::Filling;
        assert_eq!(work(&mut summary, &map, None), (1, 16));
        map.epoch = map.epoch.next();
        map.topology.disks.get_mut(&DiskId(1)).unwrap().state = DiskState::Out;
        assert_eq!(work(&mut summary, &map, None), (16, 16));
    }
}
