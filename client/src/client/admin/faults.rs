//! The partial failures that the leader has found.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::{Code, Result};
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::faults::{Fault, FaultsOp, FaultsReply};

impl Client {
    /// Returns the faulty links and dataservers, and the machines whose loss would cost too much.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs a release before 0.5.0; otherwise the same as [`Client::admin`].
    #[doc(hidden)]
    pub async fn faults(&self) -> Result<Vec<Fault>> {
        let reply = self.admin(AdminOp::Faults(FaultsOp::Status)).await?;
        expect_reply!(reply, AdminReply::Faults(FaultsReply::Status(faults)) => faults, "a list of faults")
    }

    /// Explains why the metadata would stop without the machines of these dataservers and racks, if the leader knows
    /// that.
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    #[doc(hidden)]
    pub async fn quorum_loss(
        &self,
        servers: Vec<ServerId>,
        racks: Vec<String>,
    ) -> Result<Option<String>> {
        let reply = match self
            .admin(AdminOp::Faults(FaultsOp::QuorumLoss(servers, racks)))
            .await
        {
            Err(error) if error.code == Code::NotSupported => return Ok(None),
            reply => reply?,
        };
        expect_reply!(reply, AdminReply::Faults(FaultsReply::QuorumLoss(loss)) => loss, "the effect on the quorum")
    }
}
