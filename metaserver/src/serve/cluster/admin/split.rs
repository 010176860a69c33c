//! Handles an admin's request to split the placement groups of a pool.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::Result;
use quarry_common::ids::PoolId;
use quarry_common::version::Feature;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_metaserver_state::cluster::map_state::split::Split;
use quarry_metaserver_state::machine::command::Action;

impl ClusterService {
    /// Answers `AdminOp::Split`.
    pub(super) async fn request_split(
        &self,
        peer: &Peer,
        pool: PoolId,
        from: u32,
    ) -> Result<AdminReply> {
        self.consensus.read_barrier().await?;
        self.check_admin(peer)?;
        let what = "splitting placement groups";
        self.require(Feature::Rebalancing, what)?;
        self.check_not_held(what)?;
        self.change_map(Action::Split(Split { pool, from })).await?;
        tracing::info!(%pool, from, by = %peer.name, "split the placement groups on request");
        Ok(AdminReply::Done)
    }
}
