//! Handles requests about mirrors.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::version::Feature;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::mirror::{MirrorChange, Mirrors, PeerNote};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::{mirrors, peer_notes};
use quarry_metaserver_state::machine::command::Action;

impl ClusterService {
    pub(super) async fn mirrors(&self, peer: &Peer) -> Result<AdminReply> {
        peer.user()?;
        self.consensus.read_barrier().await?;
        self.require(Feature::Mirrors, "a mirror")?;
        let now = self.clock.now();
        let mut all = mirrors::all(&*self.kv)?;
        if self.check_admin(peer).is_err() {
            all.iter_mut().for_each(|mirror| mirror.error = None);
        }
        Ok(AdminReply::Mirrors(Mirrors { now, all }))
    }

    pub(super) async fn change_mirror(
        &self,
        peer: &Peer,
        change: Box<MirrorChange>,
    ) -> Result<AdminReply> {
        self.check_admin(peer)?;
        self.require(Feature::Mirrors, "a mirror")?;
        let sets_fence = change
            .record
            .as_ref()
            .is_some_and(|record| record.target.is_some());
        self.propose(Default::default(), Action::Mirror(change))
            .await?;
        // A shard with an old copy would still accept the previous token.
        if !self.announce(None).await && sets_fence {
            let text = "not all shards respond: see 'quarry shard status'";
            return Err(Error::new(Code::Overloaded, text));
        }
        Ok(AdminReply::Done)
    }

    pub(super) async fn peer_notes(
        &self,
        peer: &Peer,
        prefix: &[u8],
        from: &[u8],
    ) -> Result<AdminReply> {
        self.consensus.read_barrier().await?;
        self.check_admin(peer)?;
        self.require(Feature::Failback, "a note about another cluster")?;
        peer_notes::page(&*self.kv, prefix, from).map(AdminReply::PeerNotes)
    }

    pub(super) async fn change_peer_notes(
        &self,
        peer: &Peer,
        changes: Vec<(Vec<u8>, Option<PeerNote>)>,
    ) -> Result<AdminReply> {
        self.check_admin(peer)?;
        self.require(Feature::Failback, "a note about another cluster")?;
        self.propose(Default::default(), Action::PeerNotes(changes))
            .await?;
        Ok(AdminReply::Done)
    }
}
