//! Handles the admin requests about one shard, and passes the others on to the cluster service.

use super::caller::Peer;
use crate::serve::ShardService;
use quarry_common::Result;
use quarry_common::wire::meta::admin::{AdminOp, AdminReply, Members, Settings};
use quarry_common::wire::meta::faults::FaultsOp;
use quarry_common::wire::meta::{Caller, MetaserverStatus};
use quarry_metaserver_raft::GroupMember;
use std::sync::Arc;

impl ShardService {
    pub(super) async fn admin(
        self: &Arc<Self>,
        peer: &Peer,
        act_as: Option<Caller>,
        op: AdminOp,
    ) -> Result<AdminReply> {
        // These are also open to servers and join tokens, and check the peer themselves.
        if !matches!(
            op,
            AdminOp::Account(_)
                | AdminOp::Scrub(_)
                | AdminOp::Pools(_)
                | AdminOp::Certificate(_)
                | AdminOp::Recovery(_)
                | AdminOp::Join(_)
                | AdminOp::ReadEncryption(_)
                | AdminOp::Workers(_)
                | AdminOp::Faults(FaultsOp::Follower(_))
        ) {
            peer.user()?;
        }
        match op {
            AdminOp::InDoubt => self.in_doubt().await.map(AdminReply::InDoubt),
            AdminOp::Clients(op) => self
                .clients_op(peer, act_as, op)
                .await
                .map(AdminReply::Clients),
            AdminOp::Fsck(op) => self.fsck(peer, op).await.map(AdminReply::Fsck),
            AdminOp::Settings => {
                self.consensus.read_barrier().await?;
                Ok(AdminReply::Settings(Settings {
                    doom_grace_seconds: self.settings.doom_grace.as_secs(),
                    out_after_seconds: self.settings.out_after.as_secs(),
                }))
            }
            AdminOp::TransferLeader(id) => {
                self.check_admin(peer)?;
                self.consensus.transfer_leader(id).await?;
                Ok(AdminReply::Done)
            }
            AdminOp::Members => Ok(self.members_known()),
            AdminOp::Metaservers => {
                self.consensus.read_barrier().await?;
                Ok(AdminReply::Metaservers(self.metaservers().await?))
            }
            op => {
                self.require_cluster()?
                    .cluster_admin(peer, act_as, op)
                    .await
            }
        }
    }

    /// The membership as this metaserver knows it. It may be stale, for example if this metaserver was removed.
    fn members_known(&self) -> AdminReply {
        AdminReply::Members(Members {
            at: self.consensus.members_at(),
            voters: self.voters(),
        })
    }

    /// All metaservers with their Raft progress.
    pub(in crate::serve) async fn metaservers(&self) -> Result<Vec<MetaserverStatus>> {
        let standings = self.consensus.standings().await?;
        let own = self.identity.name().server_id()?;
        let status = |member: GroupMember| MetaserverStatus {
            standing: standings
                .iter()
                .find(|(id, _)| *id == member.id)
                .map(|(_, standing)| standing.clone()),
            leads: member.id == own,
            id: member.id,
            address: member.address,
            votes: member.votes,
        };
        Ok(self.consensus.members().into_iter().map(status).collect())
    }
}
