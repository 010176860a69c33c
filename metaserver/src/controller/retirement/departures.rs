//! Indexes the placement groups of the disks that are draining or out, so that many drains cost one pass over the map.

use super::{Group, Outlook};
use crate::controller::balance::ABSENT_MAX;
use crate::controller::counts::row_of;
use quarry_common::ids::{DiskId, PgId, PoolId};
use quarry_common::map::{ClusterMap, DiskState};
use std::collections::{BTreeMap, BTreeSet};

type GroupId = (PoolId, PgId);

/// The groups of the disks that are not in.
#[derive(Default)]
pub(super) struct Departures {
    /// The groups that have each as a member or a holder.
    present: BTreeMap<DiskId, BTreeSet<GroupId>>,
    /// The groups whose exception names each. The balancer leaves a departing disk there.
    former: BTreeMap<DiskId, Vec<GroupId>>,
    /// The groups whose exception may have dropped such a disk, and those without an exception.
    uncertain: Vec<GroupId>,
}

impl Departures {
    fn of<'a>(map: &ClusterMap, groups: impl Iterator<Item = Group<'a>>) -> Departures {
        let mut all = Departures::default();
        for (id, disk) in &map.topology.disks {
            if disk.state != DiskState::In {
                all.present.insert(*id, BTreeSet::new());
            }
        }
        for group in groups {
            for disk in group.disks() {
                if let Some(groups) = all.present.get_mut(&disk) {
                    groups.insert(group.id);
                }
            }
            let named = group.pool.exceptions.get(&group.id.1.0);
            let mut absent = 0;
            for disk in named.into_iter().flatten() {
                if all.present.contains_key(disk) {
                    all.former.entry(*disk).or_default().push(group.id);
                    absent += 1;
                }
            }
            if named.is_none() || absent >= ABSENT_MAX {
                all.uncertain.push(group.id);
            }
        }
        all
    }
}

impl<'a> Outlook<'a> {
    fn departures(&self) -> &Departures {
        self.memo
            .departures
            .get_or_init(|| Departures::of(self.map, self.all_groups()))
    }

    fn resolve<'i>(&self, ids: impl Iterator<Item = &'i GroupId>) -> Vec<Group<'a>> {
        let map = self.map;
        let group = |id: &GroupId| Group {
            id: *id,
            pool: &map.topology.pools[&id.0],
            row: row_of(map, id.0, id.1),
        };
        ids.collect::<BTreeSet<_>>()
            .into_iter()
            .map(group)
            .collect()
    }

    /// The groups that have one of `disks` as a member or a holder.
    pub(super) fn groups_on(&self, disks: &BTreeSet<DiskId>) -> Vec<Group<'a>> {
        let present = &self.departures().present;
        if disks.iter().all(|disk| present.contains_key(disk)) {
            self.resolve(disks.iter().flat_map(|disk| &present[disk]))
        } else {
            self.all_groups()
                .filter(|group| group.uses(disks))
                .collect()
        }
    }

    /// The groups that have a disk that is not in as a member or a holder.
    pub(super) fn departing_groups(&self) -> Vec<Group<'a>> {
        self.resolve(self.departures().present.values().flatten())
    }

    /// The groups that a disk may have held when it stopped being in: all of them, unless the exceptions show it.
    pub(super) fn former_groups(&self, disk: DiskId) -> Vec<Group<'a>> {
        let all = self.departures();
        match all.former.get(&disk) {
            Some(named) => self.resolve(named.iter().chain(&all.uncertain)),
            None => self.all_groups().collect(),
        }
    }
}
