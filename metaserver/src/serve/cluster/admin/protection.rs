//! Handles requests about the encryption of checkpoints, and about the chunks that are retained for them.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::Result;
use quarry_common::version::Feature;
use quarry_common::wire::meta::protection::{Protection, ProtectionOp};
use quarry_metaserver_state::cluster::protection::{self, Change};

impl ClusterService {
    pub(super) async fn protection(&self, peer: &Peer, op: ProtectionOp) -> Result<Protection> {
        self.consensus.read_barrier().await?;
        self.require(
            Feature::ProtectedCheckpoints,
            "an encrypted schedule or --release-older",
        )?;
        match op {
            ProtectionOp::Status => {}
            ProtectionOp::Schedule(schedule, key) => {
                self.check_admin(peer)?;
                self.check_checkpoint_schedule(&schedule)?;
                self.change_protection(Change::Schedule(schedule, key))
                    .await?;
            }
            ProtectionOp::Release(time) => {
                self.check_admin(peer)?;
                self.change_protection(Change::Release(time)).await?;
            }
        }
        let key = protection::load(&*self.kv)?.key;
        Ok(Protection {
            now: self.clock.now(),
            is_encrypted: key.is_some(),
            key: key.filter(|_| self.check_admin(peer).is_ok()),
            retained_from: self.retention_horizon()?,
        })
    }
}
