//! Finds the placement groups that a change of the map or of the disks' liveness concerns.
//!
//! The planner and the summary keep their results for all other groups.

use quarry_common::ids::{DiskId, Epoch, PgId, PoolId};
use quarry_common::map::placement::{Placer, has_racks};
use quarry_common::map::rules::{Rules, without_targets};
use quarry_common::map::{ClusterMap, DiskState, Pool, Topology};
use std::collections::{BTreeMap, BTreeSet};

/// The properties of a disk on which placement depends. Its open number and its address are not among them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DiskTraits {
    state: DiskState,
    weight: u32,
    host: String,
    rack: String,
    zone: String,
}

/// The traits of all disks.
pub(super) fn disk_traits(topology: &Topology) -> BTreeMap<DiskId, DiskTraits> {
    let disks = topology.disks.iter().filter_map(|(id, disk)| {
        let server = topology.servers.get(&disk.server)?;
        let traits = DiskTraits {
            state: disk.state,
            weight: disk.weight,
            host: server.host.clone(),
            rack: server.rack.clone(),
            zone: server.zone.clone(),
        };
        Some((*id, traits))
    });
    disks.collect()
}

/// The keys that only one of the maps has, or whose values differ.
pub(super) fn differing<K: Copy + Ord, V: PartialEq>(
    one: &BTreeMap<K, V>,
    other: &BTreeMap<K, V>,
) -> BTreeSet<K> {
    let mut keys = BTreeSet::new();
    let mut others = other.iter().peekable();
    for (key, value) in one {
        while let Some((missing, _)) = others.next_if(|(next, _)| *next < key) {
            keys.insert(*missing);
        }
        if others.next_if(|(next, _)| *next == key) != Some((key, value)) {
            keys.insert(*key);
        }
    }
    keys.extend(others.map(|(key, _)| *key));
    keys
}

/// The differences between two calls of [`ChangeTracker::follow`].
pub(super) struct Changes {
    /// The disks whose traits or liveness differ.
    pub disks: BTreeSet<DiskId>,
    /// For every pool, the groups whose row or target may differ, or whose row or exception names one of `disks`.
    pub groups: BTreeMap<PoolId, Vec<PgId>>,
}

/// Remembers enough of a map to compare it with a later one.
#[derive(Debug, Default)]
pub(super) struct ChangeTracker {
    epoch: Option<Epoch>,
    topology_at: Option<Epoch>,
    disks: BTreeMap<DiskId, DiskTraits>,
    pools: BTreeMap<PoolId, TrackedPool>,
}

#[derive(Debug)]
struct TrackedPool {
    pool: Pool,
    /// Whether the dataservers were in several racks. If not, no target has searched for a second one.
    has_racks: bool,
    groups: Vec<TrackedGroup>,
}

#[derive(Clone, Copy, Debug, Default)]
struct TrackedGroup {
    /// The `changed_at` of the row that was last reported, or `None` if the group is due to be reported.
    reported: Option<Epoch>,
    /// Whether its target depends on disks that its exception does not name.
    is_hashed: bool,
}

impl ChangeTracker {
    /// Takes over `map`, given the `disks` whose liveness has changed. The first call reports all groups.
    pub fn follow(&mut self, map: &ClusterMap, mut disks: BTreeSet<DiskId>) -> Changes {
        let mut is_new = self.epoch.replace(map.epoch) != Some(map.epoch);
        if self.topology_at != Some(map.topology.changed_at) {
            disks.extend(self.follow_topology(&map.topology));
            is_new = true;
        }
        let mut groups = BTreeMap::new();
        for (id, pool) in &mut self.pools {
            let changed = (is_new || !disks.is_empty()).then(|| pool.report(map, *id, &disks));
            groups.insert(*id, changed.unwrap_or_default());
        }
        Changes { disks, groups }
    }

    /// Computes a group's target with a placer over all disks, and notes whether any of them can change it.
    pub fn target(&mut self, placer: &Placer<'_>, id: PoolId, pg: PgId) -> Vec<Option<DiskId>> {
        let searches = placer.searches();
        let target = placer.target(pg);
        if let Some(pool) = self.pools.get_mut(&id) {
            pool.groups[pg.0 as usize].is_hashed = placer.searches() > searches;
        }
        target
    }

    /// Returns the disks whose traits have changed.
    fn follow_topology(&mut self, topology: &Topology) -> BTreeSet<DiskId> {
        let traits = disk_traits(topology);
        let disks = differing(&self.disks, &traits);
        (self.disks, self.topology_at) = (traits, Some(topology.changed_at));
        let has_racks = has_racks(topology);
        self.pools.retain(|id, known| {
            let pool = topology.pools.get(id);
            known.has_racks == has_racks
                && pool.is_some_and(|pool| without_targets(pool) == without_targets(&known.pool))
        });
        for (id, pool) in &topology.pools {
            let known = self.pools.entry(*id).or_insert_with(|| TrackedPool {
                pool: pool.clone(),
                has_racks,
                groups: vec![TrackedGroup::default(); pool.pg_count as usize],
            });
            for pg in differing(&known.pool.exceptions, &pool.exceptions) {
                match pool.exceptions.get(&pg) {
                    Some(named) => known.pool.exceptions.insert(pg, named.clone()),
                    None => known.pool.exceptions.remove(&pg),
                };
                if let Some(group) = known.groups.get_mut(pg as usize) {
                    group.reported = None;
                }
            }
            let rules = Rules::of(pool);
            if disks.iter().any(|disk| rules.allows(*disk)) {
                for group in known.groups.iter_mut().filter(|group| group.is_hashed) {
                    group.reported = None;
                }
            }
        }
        disks
    }
}

impl TrackedPool {
    fn report(&mut self, map: &ClusterMap, id: PoolId, disks: &BTreeSet<DiskId>) -> Vec<PgId> {
        if let (Some(first), Some(last)) = (disks.first(), disks.last()) {
            let differs =
                |disk: DiskId| first.0 <= disk.0 && disk.0 <= last.0 && disks.contains(&disk);
            for (pg, named) in self.pool.exceptions.range(..self.pool.pg_count) {
                if named.iter().copied().any(differs) {
                    self.groups[*pg as usize].reported = None;
                }
            }
            for (group, row) in self
                .groups
                .iter_mut()
                .zip(map.rows.get(&id).into_iter().flatten())
            {
                if row.chain().any(differs) || row.holders.iter().any(|holder| differs(holder.disk))
                {
                    group.reported = None;
                }
            }
        }
        let rows = map.rows.get(&id).map_or(&[][..], Vec::as_slice);
        let mut changed = Vec::new();
        for (at, group) in self.groups.iter_mut().enumerate() {
            let changed_at = rows.get(at).map_or(Epoch::ZERO, |row| row.changed_at);
            if group.reported.replace(changed_at) != Some(changed_at) {
                changed.push(PgId(at as u32));
            }
        }
        changed
    }
}
