//! Answers the requests about the encryption of reads over TCP.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::Result;
use quarry_common::version::Feature;
use quarry_common::wire::meta::read_encryption::ReadEncryptionOp;
use quarry_metaserver_state::cluster::accounts;
use quarry_metaserver_state::machine::command::Action;

impl ClusterService {
    /// Applies a request, and returns whether reads are encrypted.
    pub(super) async fn read_encryption(&self, peer: &Peer, op: ReadEncryptionOp) -> Result<bool> {
        if peer.dataserver().is_err() {
            peer.user()?;
        }
        self.consensus.read_barrier().await?;
        if let ReadEncryptionOp::Set { request, on } = op {
            let by = peer.user()?;
            self.check_admin(peer)?;
            let what = "switching read encryption";
            self.require(Feature::UnencryptedReads, what)?;
            let change = accounts::Change::ReadEncryption { request, on };
            self.propose(Default::default(), Action::Account(change))
                .await?;
            tracing::info!(%by, on, "switched read encryption");
        }
        accounts::encrypts_reads(&*self.kv)
    }
}
