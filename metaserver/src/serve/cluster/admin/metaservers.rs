//! Adds metaservers to the cluster, and removes them.

use crate::serve::cluster::ClusterService;
use quarry_common::identity::{PeerName, SERVER_VALID};
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::NewMetaserver;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use std::time::SystemTime;

impl ClusterService {
    /// Checks that no server, apart from the metaserver `own`, has this address.
    pub(super) fn check_metaserver_address(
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
    pub(super) async fn add_metaserver(&self, address: String) -> Result<AdminReply> {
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
    pub(super) async fn remove_metaserver(&self, id: ServerId) -> Result<()> {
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
}
