//! Handles an admin's request to create an erasure pool.

use crate::controller::balance::wanted_pg_count;
use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::ids::PoolId;
use quarry_common::version::Feature;
use quarry_common::wire::meta::pools::{NewPool, check_pool_name};
use quarry_common::{Error, Result};
use quarry_metaserver_state::cluster::map_state::pools::Create;
use quarry_metaserver_state::machine::command::Action;

impl ClusterService {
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
}
