//! The leader's membership task: promotes learners that have caught up, and publishes the metaservers' addresses in the
//! cluster map and to silent dataservers.

use crate::serve::ShardService;
use crate::serve::cluster::ClusterService;
use quarry_common::Result;
use quarry_common::identity::PeerName;
use quarry_common::worker::Pace;
use quarry_metaserver_state::machine::command::Action;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval between checks of the membership.
const EVERY: Duration = Duration::from_millis(500);

/// The interval at which the leader connects to dataservers that it has not heard from. They are down after 5 s.
const CALL_SILENT_EVERY: Duration = Duration::from_millis(1_500);

/// Promotes learners that have caught up and keeps the map's metaservers in step with the voters, forever.
pub async fn reconcile_members(service: Arc<ShardService>) {
    let Some(service) = service.cluster() else {
        return;
    };
    let worker = service.workers.register("membership", Pace::Every(EVERY));
    let mut called_at = Instant::now();
    loop {
        worker.tick().await;
        if called_at.elapsed() >= CALL_SILENT_EVERY {
            service.call_silent_dataservers();
            called_at = Instant::now();
        }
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
    /// Connects to the dataservers that this leader has never heard from. If all metaservers have moved, the connection
    /// shows them where the leader is.
    fn call_silent_dataservers(&self) {
        let map = self.map();
        for (id, server) in &map.topology.servers {
            if !self.health().has_heard(*id) {
                let name = PeerName::dataserver(map.topology.cluster, *id);
                self.dial.preconnect(&name, &server.address);
            }
        }
    }

    /// Records the voters in the cluster map.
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
