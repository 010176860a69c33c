//! The balancer: chooses a target for every placement group, so that each disk holds its share by capacity.
//!
//! It stores the targets as the pool's exceptions, once per change of the disks. The [planner](super::Planner) then moves
//! the groups at its own pace. The result depends on the map and on which disks are nearly full, but not on how many
//! bytes each holds, so writes and deletions cannot make it oscillate.

mod layout;
mod space;
mod survey;
#[cfg(test)]
mod tests;

pub(super) use layout::ABSENT_MAX;
pub(crate) use space::critical_free;
pub use space::{FULL_PERCENT, Space};
#[cfg(test)]
pub(crate) use survey::survey;
pub(crate) use survey::survey_with;

use super::changes::{DiskTraits, disk_traits};
use layout::Layout;
use quarry_common::ids::{DiskId, PoolId};
use quarry_common::map::placement::pg_count_for;
use quarry_common::map::rules::{Rules, without_targets};
use quarry_common::map::{ClusterMap, DiskState, Pool, Topology};
use quarry_metaserver_state::cluster::map_state::balance::Change;
use quarry_metaserver_state::cluster::map_state::split::{Split, pg_count_max};
use quarry_metaserver_state::machine::command::Action;
use std::collections::{BTreeMap, BTreeSet};

/// The groups that a pool should have: the count with which a cluster of this size is created.
pub fn wanted_pg_count(topology: &Topology, pool: &Pool) -> u32 {
    let disks = topology.disks.iter();
    let rules = Rules::of(pool);
    let disks = disks
        .filter(|(id, disk)| disk.state == DiskState::In && rules.allows(**id))
        .count();
    pg_count_for(disks, pool.redundancy)
}

/// Whether the topology can hold a target for each group of a pool.
fn can_balance(pool: &Pool) -> bool {
    pool.pg_count <= pg_count_max(pool)
}

/// The next command of the balancer for a pool: a split if one is due, and otherwise the targets that have to change.
///
/// While `paused` it only takes groups off disks that are no longer in, and cancels the moves that have not started.
pub fn next_command(map: &ClusterMap, id: PoolId, space: &Space, paused: bool) -> Option<Action> {
    let pool = map
        .topology
        .pools
        .get(&id)
        .filter(|pool| can_balance(pool))?;
    if !paused && wanted_pg_count(&map.topology, pool) > pool.pg_count {
        let from = pool.pg_count;
        return Some(Action::Split(Split { pool: id, from }));
    }
    let mut layout = Layout::current(map, (id, pool), space)?;
    if !paused {
        layout.balance();
    }
    let groups = layout.changed_exceptions();
    (!groups.is_empty()).then_some(Action::Balance(Change::Targets {
        topology: map.topology.changed_at,
        pool: id,
        groups,
    }))
}

/// The conditions under which targets were chosen. The balancer runs again only when they change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conditions {
    disks: BTreeMap<DiskId, DiskTraits>,
    /// The size, redundancy and rules of each pool.
    pools: Vec<(PoolId, Pool)>,
    full: BTreeSet<DiskId>,
    shedding: BTreeSet<DiskId>,
    overfull: BTreeSet<DiskId>,
    paused: bool,
}

impl Conditions {
    /// The present conditions.
    pub fn of(map: &ClusterMap, space: &Space, paused: bool) -> Conditions {
        // The first write to a pool is no reason to choose its targets again.
        let settings = |pool: &Pool| Pool {
            in_use: true,
            ..without_targets(pool)
        };
        let pools = map.topology.pools.iter();
        Conditions {
            disks: disk_traits(&map.topology),
            pools: pools.map(|(id, pool)| (*id, settings(pool))).collect(),
            full: space.full.clone(),
            shedding: space.shedding.clone(),
            overfull: space.overfull.clone(),
            paused,
        }
    }
}
