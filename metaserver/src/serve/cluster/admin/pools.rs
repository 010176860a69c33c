//! Handles an admin's request to create an erasure pool, and keeps clients from writing to one.

use crate::controller::balance::wanted_pg_count;
use crate::serve::Service;
use crate::serve::requests::caller::Peer;
use crate::state::command::Action;
use crate::state::map_state::pools::Create;
use quarry_common::ids::PoolId;
use quarry_common::version::Feature;
use quarry_common::wire::meta::pools::{NewPool, check_pool_name};
use quarry_common::{Code, Error, Result};

impl Service {
    /// Answers `AdminOp::CreatePool`.
    pub(super) async fn create_pool(&self, peer: &Peer, new: NewPool) -> Result<PoolId> {
        self.consensus.read_barrier().await?;
        self.check_admin(peer)?;
        self.require(Feature::ErasureCodingAndQuotas, "erasure coding")?;
        self.check_not_held("creating a pool")?;
        let NewPool { name, scheme } = new;
        check_pool_name(&name)?;
        let mut create = Create {
            name: name.clone(),
            scheme,
            pg_count: 1,
        };
        create.pg_count = wanted_pg_count(&self.map().topology, &create.pool());
        self.change_map(Action::CreatePool(create)).await?;
        let map = self.map();
        let found = map
            .topology
            .pools
            .iter()
            .find(|(_, pool)| pool.name == name);
        let (id, _) = found.ok_or_else(|| Error::bug("a new pool is not in the cluster map"))?;
        tracing::info!(pool = %id, name, %scheme, by = %peer.name, "created an erasure pool");
        Ok(*id)
    }

    /// Refuses a client's request for chunk ids of an erasure pool.
    pub(in crate::serve) fn check_replicated(&self, id: PoolId) -> Result<()> {
        match self.map().topology.pools.get(&id) {
            Some(pool) if pool.redundancy.scheme().is_some() => {
                let text = format!(
                    "pool '{}' is erasure-coded and accepts no writes: write to the replicated pool, and let a \
                     policy convert the files ('quarry policy set')",
                    pool.name
                );
                Err(Error::new(Code::Invalid, text))
            }
            Some(_) | None => Ok(()),
        }
    }
}
