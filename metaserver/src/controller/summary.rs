//! Keeps the counts of placement groups that the status, the metrics and the balancer's reports show.
//!
//! Each group's part of the sums is remembered, so a change costs only the groups that it concerns.

use super::changes::ChangeTracker;
use super::counts::{GroupHealth, has_old_chunks, row_of, shift};
use quarry_common::ids::{DiskId, PoolId};
use quarry_common::map::placement::Placer;
use quarry_common::map::rules::without_targets;
use quarry_common::map::{ClusterMap, MemberState, Pool, Row};
use quarry_common::wire::meta::admin::PgCounts;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The sums over the groups of all pools.
#[derive(Debug, Default)]
pub struct MapSummary {
    tracker: ChangeTracker,
    unreadable: BTreeSet<DiskId>,
    pools: BTreeMap<PoolId, (PoolSums, Vec<Option<Part>>)>,
}

/// The sums over the groups of one pool.
#[derive(Debug, Default)]
pub(super) struct PoolSums {
    counts: PgCounts,
    /// Groups with a target disk that is backfilling.
    pub moving: u32,
    /// Other groups with a target disk that lacks their data.
    pub waiting: u32,
    pub disks: HashMap<DiskId, Roles<u32>>,
}

/// The roles of a disk in one group, or the number of groups in which it has each.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Roles<T> {
    member: T,
    pub stores: T,
    pub target: T,
}

/// One group's part of the sums.
#[derive(Debug)]
struct Part {
    health: GroupHealth,
    is_moving: bool,
    is_waiting: bool,
    disks: Vec<(DiskId, Roles<bool>)>,
}

impl Part {
    fn new(health: GroupHealth, row: &Row, target: &[Option<DiskId>]) -> Part {
        let is_target = |disk| target.contains(&Some(disk));
        let targets = || target.iter().flatten().copied();
        let mut disks: Vec<(DiskId, Roles<bool>)> = Vec::with_capacity(row.members.len());
        let holders = row.holders.iter().map(|holder| holder.disk);
        for disk in row.chain().chain(holders).chain(targets()) {
            if disks.iter().all(|(other, _)| *other != disk) {
                let roles = Roles {
                    member: row.chain().any(|member| member == disk),
                    stores: has_old_chunks(row, disk),
                    target: is_target(disk),
                };
                disks.push((disk, roles));
            }
        }
        let mut members = row.members.iter().flatten();
        let is_moving =
            members.any(|member| member.state == MemberState::Filling && is_target(member.disk));
        // A disk that is merely down has its data, and no move waits for it.
        let is_waiting = !is_moving && disks.iter().any(|(_, roles)| roles.target && !roles.stores);
        Part {
            health,
            is_moving,
            is_waiting,
            disks,
        }
    }

    /// Adds the group to the sums `times` times: -1 takes it out.
    fn add_to(&self, sums: &mut PoolSums, times: i32) {
        self.health.add_to(&mut sums.counts, times);
        shift(&mut sums.moving, self.is_moving, times);
        shift(&mut sums.waiting, self.is_waiting, times);
        for (disk, roles) in &self.disks {
            let sum = sums.disks.entry(*disk).or_default();
            shift(&mut sum.member, roles.member, times);
            shift(&mut sum.stores, roles.stores, times);
            shift(&mut sum.target, roles.target, times);
        }
    }
}

impl MapSummary {
    /// Takes over `map` and the disks that serve no reads. Returns the number of groups that it counted again.
    pub fn update(&mut self, map: &ClusterMap, unreadable: BTreeSet<DiskId>) -> usize {
        let disks = unreadable.symmetric_difference(&self.unreadable);
        let changes = self.tracker.follow(map, disks.copied().collect());
        self.unreadable = unreadable;
        let pools = &map.topology.pools;
        self.pools.retain(|id, (_, parts)| {
            pools
                .get(id)
                .is_some_and(|pool| pool.pg_count as usize == parts.len())
        });
        for (id, pool) in pools {
            let placer = Placer::new(&map.topology, (*id, pool), &|_| true);
            let (sums, parts) = self.pools.entry(*id).or_default();
            parts.resize_with(pool.pg_count as usize, || None);
            for pg in &changes.groups[id] {
                let row = row_of(map, *id, *pg);
                // Hashing would have to be repeated for each dataserver that joins a new cluster.
                let target = if row.members.is_empty() && !pool.exceptions.contains_key(&pg.0) {
                    Vec::new()
                } else {
                    self.tracker.target(&placer, *id, *pg)
                };
                let up = |disk| !self.unreadable.contains(&disk);
                let part = Part::new(
                    GroupHealth::of(map, (*id, pool), *pg, &target, up),
                    row,
                    &target,
                );
                part.add_to(sums, 1);
                if let Some(before) = parts[pg.0 as usize].replace(part) {
                    before.add_to(sums, -1);
                }
            }
        }
        changes.groups.values().map(Vec::len).sum()
    }

    /// The sums of a pool of the latest map.
    pub(super) fn sums(&self, id: PoolId) -> &PoolSums {
        &self.pools[&id].0
    }

    /// The groups that are moving or waiting to move.
    pub fn groups_to_move(&self) -> u64 {
        let pools = self.pools.values();
        pools
            .map(|(sums, _)| u64::from(sums.moving + sums.waiting))
            .sum()
    }

    /// The number of groups of which each disk is a member.
    pub fn groups_per_disk(&self) -> HashMap<DiskId, u32> {
        let mut groups = HashMap::new();
        let disks = self.pools.values().flat_map(|(sums, _)| &sums.disks);
        for (disk, roles) in disks.filter(|(_, roles)| roles.member > 0) {
            *groups.entry(*disk).or_default() += roles.member;
        }
        groups
    }

    /// The pools of the latest map with their counts. Their targets, which can be large, are left out.
    pub fn pools(&self, map: &ClusterMap) -> Vec<(PoolId, Pool, PgCounts)> {
        let pools = map.topology.pools.iter();
        pools
            .map(|(id, pool)| (*id, without_targets(pool), self.sums(*id).counts))
            .collect()
    }
}
