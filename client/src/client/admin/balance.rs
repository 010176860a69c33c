//! Administration of the balancer.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::Result;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::balance::{BalanceOp, BalanceStatus};

impl Client {
    /// Queries or configures the balancer, and returns its state.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs the first release. Changes fail with `NotPermitted` unless the
    /// user is an admin, and with `NotSupported` below feature level 2.
    pub async fn balance(&self, op: BalanceOp) -> Result<BalanceStatus> {
        let reply = self.admin(AdminOp::Balance(op)).await?;
        expect_reply!(reply, AdminReply::Balance(status) => status, "the status of the balancer")
    }
}
