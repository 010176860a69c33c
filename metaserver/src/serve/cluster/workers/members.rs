//! The leader's membership task: promotes learners that have caught up, and publishes the metaservers' addresses in the
//! cluster map.

use crate::raft::GroupMember;
use crate::serve::Service;
use crate::state::command::{Action, Reply};
use quarry_common::identity::{PeerName, SERVER_VALID};
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::admin::{AdminReply, Members};
use quarry_common::wire::meta::{MetaserverStatus, NewMetaserver};
use quarry_common::worker::Pace;
use quarry_common::{Code, Error, Result};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The interval between checks of the membership.
const EVERY: Duration = Duration::from_millis(500);

/// Promotes learners that have caught up and keeps the map's metaservers in step with the voters, forever.
pub async fn reconcile_members(service: Arc<Service>) {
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

impl Service {
    /// Checks that no server, apart from the metaserver `own`, has this address.
    pub(in crate::serve::cluster) fn check_metaserver_address(
        &self,
        address: &str,
        own: Option<ServerId>,
    ) -> Result<()> {
        let mut members = self.consensus.members().into_iter();
        if let Some(there) =
            members.find(|member| member.address == address && Some(member.id) != own)
        {
            let text = format!(
                "metaserver {} already uses {address}: if it was never started, remove it first \
                 with 'quarry metaserver remove {}'",
                there.id, there.id
            );
            return Err(Error::new(Code::Exists, text));
        }
        let map = self.map();
        let mut servers = map.topology.servers.iter();
        if let Some((server, _)) = servers.find(|(_, server)| server.address == address) {
            let text = format!(
                "dataserver {server} already uses {address}: a metaserver needs its own address"
            );
            return Err(Error::new(Code::Exists, text));
        }
        Ok(())
    }

    /// Issues the credentials of a new metaserver, and adds it as a learner.
    pub(in crate::serve::cluster) async fn add_metaserver(
        &self,
        address: String,
    ) -> Result<AdminReply> {
        self.check_metaserver_address(&address, None)?;
        let numbered = self
            .propose(Default::default(), Action::NumberMetaserver)
            .await?;
        let Reply::Metaserver(id) = numbered else {
            return Err(Error::bug(
                "unexpected reply to a request for a metaserver id",
            ));
        };
        let name = PeerName::metaserver(self.authority.cluster(), id);
        let identity = self
            .authority
            .issue(&name, SERVER_VALID, SystemTime::now())?;
        self.consensus.add_member(id, address.clone()).await?;
        tracing::info!(metaserver = %id, %address, "added a metaserver as a learner");
        Ok(AdminReply::NewMetaserver(Box::new(NewMetaserver {
            id,
            identity: identity.to_pem().to_owned(),
            authority: self.authority.to_pem().to_owned(),
            metaservers: self.voters(),
        })))
    }

    /// Removes a metaserver from the Raft group, and from the map that clients and dataservers read.
    pub(in crate::serve::cluster) async fn remove_metaserver(&self, id: ServerId) -> Result<()> {
        self.consensus.read_barrier().await?;
        self.check_hosts_no_shard(id)?;
        self.consensus.remove_member(id).await?;
        tracing::info!(metaserver = %id, "removed a metaserver");
        // A leader that has removed itself leaves the map to its successor.
        if id != self.identity.name().server_id()?
            && let Err(error) = self.follow_members().await
        {
            tracing::debug!(%error, "cannot update the map's metaservers; will retry");
        }
        Ok(())
    }

    /// Who the metaservers are, as far as this one knows, which may have been removed.
    pub(in crate::serve::cluster) fn members_known(&self) -> AdminReply {
        AdminReply::Members(Members {
            at: self.consensus.members_at(),
            voters: self.voters(),
        })
    }

    /// All metaservers, and how far each is.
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

    /// Lets the map name those who vote.
    pub(in crate::serve) async fn follow_members(&self) -> Result<()> {
        let voters = self.voters();
        let known = self.map().topology.metaservers.clone();
        if known.into_iter().eq(voters.iter().cloned()) {
            return Ok(());
        }
        self.change_map(Action::SetMetaservers(voters)).await?;
        Ok(())
    }
}
