//! The keys of the map that have changed, and the difference of a topology that follows from them.

use crate::ids::{DiskId, PgId, PoolId, ServerId};
use crate::map::{Pool, Topology};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The parts of the map that some epochs have added, changed or removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// Whether anything in the topology has changed.
    pub topology: bool,
    /// Dataservers.
    pub servers: BTreeSet<ServerId>,
    /// Disks.
    pub disks: BTreeSet<DiskId>,
    /// Targets and placement rules.
    pub exceptions: BTreeSet<(PoolId, u32)>,
    /// Rows.
    pub rows: BTreeSet<(PoolId, PgId)>,
}

impl Changes {
    /// The changes from one topology to another.
    pub fn between(before: &Topology, after: &Topology) -> Changes {
        let mut exceptions = BTreeSet::new();
        let none = BTreeMap::new();
        for (id, pool) in &after.pools {
            let old = before.pools.get(id).map_or(&none, |old| &old.exceptions);
            let numbers = differing(old, &pool.exceptions);
            exceptions.extend(numbers.into_iter().map(|number| (*id, number)));
        }
        Changes {
            topology: true,
            servers: differing(&before.servers, &after.servers),
            disks: differing(&before.disks, &after.disks),
            exceptions,
            rows: BTreeSet::new(),
        }
    }

    /// Adds the changes of another epoch.
    pub fn merge(&mut self, other: Changes) {
        self.topology |= other.topology;
        self.servers.extend(other.servers);
        self.disks.extend(other.disks);
        self.exceptions.extend(other.exceptions);
        self.rows.extend(other.rows);
    }

    /// The number of keys.
    pub fn count(&self) -> usize {
        self.servers.len() + self.disks.len() + self.exceptions.len() + self.rows.len()
    }
}

fn differing<K: Copy + Ord, V: PartialEq>(
    before: &BTreeMap<K, V>,
    after: &BTreeMap<K, V>,
) -> BTreeSet<K> {
    if before == after {
        return BTreeSet::new();
    }
    let removed = before.keys().filter(|key| !after.contains_key(key));
    let written = after
        .iter()
        .filter(|(key, value)| before.get(key) != Some(value));
    removed
        .chain(written.map(|(key, _)| key))
        .copied()
        .collect()
}

/// Takes an older topology to a newer one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TopologyDiff {
    /// The newer topology, without the dataservers, disks and exceptions that have not changed.
    pub(super) changed: Topology,
    removed_servers: Vec<ServerId>,
    removed_disks: Vec<DiskId>,
    removed_exceptions: Vec<(PoolId, u32)>,
}

// `Topology` has no floating-point numbers.
impl Eq for TopologyDiff {}

impl TopologyDiff {
    /// The values that `topology` has for the keys in `changes`.
    pub fn new(topology: &Topology, changes: &Changes) -> TopologyDiff {
        let (servers, removed_servers) = pick(&topology.servers, changes.servers.iter());
        let (disks, removed_disks) = pick(&topology.disks, changes.disks.iter());
        let mut pools = BTreeMap::new();
        let mut removed_exceptions = Vec::new();
        for (id, pool) in &topology.pools {
            let keys = changes.exceptions.range((*id, 0)..=(*id, u32::MAX));
            let (exceptions, removed) = pick(&pool.exceptions, keys.map(|(_, number)| number));
            removed_exceptions.extend(removed.into_iter().map(|number| (*id, number)));
            let pool = Pool {
                name: pool.name.clone(),
                exceptions,
                ..*pool
            };
            pools.insert(*id, pool);
        }
        TopologyDiff {
            changed: Topology {
                metaservers: topology.metaservers.clone(),
                servers,
                disks,
                pools,
                ..*topology
            },
            removed_servers,
            removed_disks,
            removed_exceptions,
        }
    }

    /// Brings an older topology up to date.
    pub fn apply(self, topology: &mut Topology) {
        let mut old = std::mem::replace(topology, self.changed);
        inherit(&mut topology.servers, old.servers, &self.removed_servers);
        inherit(&mut topology.disks, old.disks, &self.removed_disks);
        for (id, pool) in &mut topology.pools {
            if let Some(old) = old.pools.remove(id) {
                let removed = self.removed_exceptions.iter().filter(|(of, _)| of == id);
                let removed = removed.map(|(_, number)| number);
                inherit(&mut pool.exceptions, old.exceptions, removed);
            }
        }
    }
}

/// The entries of `all` with these keys, and the keys that it lacks.
fn pick<'a, K: Copy + Ord + 'a, V: Clone>(
    all: &BTreeMap<K, V>,
    keys: impl Iterator<Item = &'a K>,
) -> (BTreeMap<K, V>, Vec<K>) {
    let mut found = BTreeMap::new();
    let mut missing = Vec::new();
    for key in keys {
        if let Some(value) = all.get(key) {
            found.insert(*key, value.clone());
        } else {
            missing.push(*key);
        }
    }
    (found, missing)
}

/// Adds to `changed` the entries of `old` that were neither changed nor removed.
fn inherit<'a, K: Ord + 'a, V>(
    changed: &mut BTreeMap<K, V>,
    mut old: BTreeMap<K, V>,
    removed: impl IntoIterator<Item = &'a K>,
) {
    for key in removed {
        old.remove(key);
    }
    old.extend(std::mem::take(changed));
    *changed = old;
}
