//! Adds an erasure pool to the cluster map.

use super::bootstrap::check_pool;
use super::{change_topology, check_begun, pool_changes, topology};
use crate::engine::txn::Txn;
use crate::format::op_error::{OpError, OpResult};
use crate::format::refusal::Refusal;
use crate::format::reply::Reply;
use quarry_common::erasure::Scheme;
use quarry_common::ids::PoolId;
use quarry_common::limits::CHUNK_LEN_MAX;
use quarry_common::map::rules::Rules;
use quarry_common::map::{DiskState, FailureDomain, Pool, Redundancy, Topology};
use quarry_common::wire::meta::pools::check_pool_name;
use quarry_common::{Code, Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most erasure pools of a cluster. The targets of all pools must fit into one message.
pub const ERASURE_POOLS_MAX: usize = 3;

/// The highest id of a pool. A disk stores the id and a fragment's index in 16 bits.
const POOL_ID_MAX: u16 = 1_023;

/// A command to create an erasure pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Create {
    /// The pool's name. If the pool exists with this scheme the command does nothing, so a retry is safe.
    pub name: String,
    /// The pool's erasure code.
    pub scheme: Scheme,
    /// The number of placement groups, a power of two.
    pub pg_count: u32,
}

impl Create {
    /// The pool as it starts.
    pub fn pool(&self) -> Pool {
        Pool {
            name: self.name.clone(),
            redundancy: Redundancy::Erasure(self.scheme),
            failure_domain: FailureDomain::Host,
            pg_count: self.pg_count,
            chunk_len_max: CHUNK_LEN_MAX,
            in_use: false,
            exceptions: BTreeMap::new(),
        }
    }
}

/// Applies `CreatePool`. The pool gets the highest id, since clients write to the pool with the lowest. Creating
/// a pool that is being removed cancels the removal.
///
/// # Errors
/// `Invalid` for a bad name; `Exists` if another pool has the name or the scheme; `TooBig` for too many pools;
/// `Configuration` if there are fewer hosts than fragments.
pub fn create(txn: &mut Txn<'_>, create: Create) -> OpResult<Reply> {
    check_begun(txn)?;
    let before = topology(txn)?;
    let pool = create.pool();
    let is_same = |other: &Pool| other.name == pool.name && other.redundancy == pool.redundancy;
    if let Some((id, same)) = before.pools.iter().find(|(_, other)| is_same(other)) {
        if Rules::of(same).is_closed {
            let reopen = pool_changes::Change::Advance {
                topology: before.changed_at,
                pool: *id,
                step: pool_changes::Step::Reopen,
            };
            pool_changes::apply(txn, reopen)?;
        }
        return Ok(Reply::Nothing);
    }
    check_pool_name(&pool.name).map_err(OpError::Refused)?;
    check_new(&before, &create).map_err(OpError::Refused)?;
    let record = pool_changes::record(txn.state()).map_err(OpError::Broken)?;
    let last = before
        .pools
        .keys()
        .copied()
        .fold(record.last_removed, PoolId::max);
    if last.0 >= POOL_ID_MAX {
        let text = format!(
            "cannot create pool '{}': all {POOL_ID_MAX} pool ids have been used",
            pool.name
        );
        return Err(OpError::refused(Code::TooBig, text));
    }
    let id = PoolId(last.0 + 1);
    check_pool(id, &pool).map_err(OpError::Refused)?;
    let mut after = Topology::clone(&*before);
    after.pools.insert(id, pool);
    change_topology(txn, after)?;
    Ok(Reply::Nothing)
}

fn check_new(topology: &Topology, Create { name, scheme, .. }: &Create) -> Result<()> {
    let pools = || topology.pools.values();
    let erasure_pools = pools().filter(|pool| pool.redundancy.scheme().is_some());
    let disks = topology.disks.values();
    let servers = disks
        .filter(|disk| disk.state == DiskState::In)
        .filter_map(|disk| topology.servers.get(&disk.server));
    let hosts: BTreeSet<&str> = servers.map(|server| server.host.as_str()).collect();
    let (code, cause) = if pools().any(|pool| pool.name == *name) {
        let cause = "a pool of that name exists with another redundancy ('quarry pool list')";
        (Code::Exists, cause.to_owned())
    } else if let Some(other) = pools().find(|pool| pool.redundancy.scheme() == Some(*scheme)) {
        let cause = format!("pool '{}' has the scheme {scheme} already", other.name);
        (Code::Exists, cause)
    } else if erasure_pools.count() >= ERASURE_POOLS_MAX {
        let cause = format!("a cluster has at most {ERASURE_POOLS_MAX} erasure pools");
        (Code::TooBig, cause)
    } else if hosts.len() < scheme.fragments() {
        let cause = format!(
            "{scheme} needs {} hosts, one for each fragment, and the cluster has {}: add hosts, or choose a scheme \
             with fewer fragments",
            scheme.fragments(),
            hosts.len()
        );
        (Code::Configuration, cause)
    } else {
        return Ok(());
    };
    let text = format!("cannot create pool '{name}': {cause}");
    Err(Error::new(code, text))
}

/// The error for a pool with a group that has too few members for a write.
pub fn too_few(topology: &Topology, pool: &Pool) -> Error {
    let rules = Rules::of(pool);
    let disks = topology.disks.iter();
    let taking_part = disks.filter(|(id, disk)| disk.state == DiskState::In && rules.allows(**id));
    let hosts: BTreeSet<&str> = taking_part
        .filter_map(|(_, disk)| topology.servers.get(&disk.server))
        .map(|server| server.host.as_str())
        .collect();
    let refusal = Refusal::PoolNotWritable {
        pool: pool.name.clone(),
        min: pool.redundancy.min_members(),
        hosts: hosts.into_iter().map(str::to_owned).collect(),
    };
    refusal.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::Action;
    use crate::testing::World;

    fn world(hosts: u32) -> World {
        let mut world = World::in_memory();
        world.add_disks(hosts);
        world.act(Action::RaiseFeatureLevel(2)).unwrap();
        world
    }

    fn create_pool(world: &mut World, name: &str, scheme: &str) -> Result<Reply> {
        world.act(Action::CreatePool(Create {
            name: name.into(),
            scheme: scheme.parse().unwrap(),
            pg_count: 16,
        }))
    }

    #[test]
    fn a_pool_needs_a_host_for_each_fragment() {
        let mut world = world(4);
        let error = create_pool(&mut world, "cold", "3+2").unwrap_err();
        assert_eq!(error.code, Code::Configuration);
        assert!(error.text.contains("needs 5 hosts"), "{error}");
        assert_eq!(world.map().topology.pools.len(), 1);
        create_pool(&mut world, "cold", "2+2").unwrap();
        assert_eq!(world.map().pool(PoolId(2)).unwrap().name, "cold");
    }

    #[test]
    fn a_retry_changes_nothing_and_names_and_schemes_are_unique() {
        let mut world = world(6);
        create_pool(&mut world, "cold", "2+2").unwrap();
        let map = world.map();
        create_pool(&mut world, "cold", "2+2").unwrap();
        for (name, scheme, code) in [
            ("cold", "3+2", Code::Exists),
            ("other", "2+2", Code::Exists),
            ("7", "3+2", Code::Invalid),
        ] {
            let error = create_pool(&mut world, name, scheme).unwrap_err();
            assert_eq!(error.code, code, "{error}");
        }
        assert_eq!(world.map(), map);
        create_pool(&mut world, "b", "3+2").unwrap();
        create_pool(&mut world, "c", "4+2").unwrap();
        let error = create_pool(&mut world, "d", "3+3").unwrap_err();
        assert_eq!(error.code, Code::TooBig);
    }
}
