//! Handles requests about the feature level.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::Result;
use quarry_common::ids::{ServerId, Version};
use quarry_common::upgrade::Upgrade;
use quarry_common::wire::meta::upgrade::{Finalized, UpgradeOp, UpgradeReply};
use quarry_metaserver_state::machine::command::Action;
use std::time::{Duration, Instant};

/// How long finalizing waits for handshakes. A client resends its request after five seconds.
const HANDSHAKE_WAIT: Duration = Duration::from_secs(3);

impl ClusterService {
    pub(in crate::serve) async fn upgrade(
        &self,
        peer: &Peer,
        op: UpgradeOp,
    ) -> Result<UpgradeReply> {
        match op {
            UpgradeOp::Finalize { skip_dataservers } => {
                self.check_admin(peer)?;
                let finalized = self.finalize(&skip_dataservers).await?;
                Ok(UpgradeReply::Finalized(finalized))
            }
        }
    }

    /// Raises the feature level if every server shows, in a new handshake, that it supports the new one.
    ///
    /// A server that is rolled back after its handshake is refused like any other that is too old.
    async fn finalize(&self, skip: &[ServerId]) -> Result<Finalized> {
        self.consensus.read_barrier().await?;
        let servers = self.survey(Instant::now(), HANDSHAKE_WAIT).await?;
        let upgrade = Upgrade::of(&servers);
        upgrade.check(skip)?;
        let from = servers.level;
        let to = upgrade.target();
        if upgrade.is_pending() {
            self.propose(Version::default(), Action::RaiseFeatureLevel(to.0))
                .await?;
            tracing::info!(%from, %to, ?skip, "raised the feature level");
        }
        Ok(Finalized { from, to })
    }
}
