//! The leader's membership task: promotes learners that have caught up, and publishes the metaservers' addresses in the
//! cluster map.

use crate::serve::ShardService;
use crate::serve::cluster::ClusterService;
use quarry_common::Result;
use quarry_common::worker::Pace;
use quarry_metaserver_state::machine::command::Action;
use std::sync::Arc;
use std::time::Duration;

/// The interval between checks of the membership.
const EVERY: Duration = Duration::from_millis(500);

/// Promotes learners that have caught up and keeps the map's metaservers in step with the voters, forever.
pub async fn reconcile_members(service: Arc<ShardService>) {
    let Some(service) = service.cluster() else {
        return;
    };
    let worker = service.workers.register("membership", Pace::Every(EVERY));
    loop {
        worker.tick().await;
        let settled = async {
            service.consensus.settle_members().await?;
            service.follow_members().await
        };
        let outcome = settled.await;
        worker.record(outcome.as_ref().copied());
        if let Err(error) = outcome {
            tracing::debug!(%error, "cannot update the membership; will retry");
        }
    }
}

impl ClusterService {
    /// Lets the map name those who vote.
    pub(in crate::serve::cluster) async fn follow_members(&self) -> Result<()> {
        let voters = self.voters();
        let known = self.map().topology.metaservers.clone();
        if known.into_iter().eq(voters.iter().cloned()) {
            return Ok(());
        }
        self.change_map(Action::SetMetaservers(voters)).await?;
        Ok(())
    }
}
