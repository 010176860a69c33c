//! Requests of the web dashboard.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::Result;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::dashboard::{DashboardOp, DashboardReply};

impl Client {
    /// Sends a low-level request of the dashboard to the leader.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs the first release; otherwise the same as [`Client::admin`].
    pub async fn dashboard(&self, op: DashboardOp) -> Result<DashboardReply> {
        let reply = self.admin(AdminOp::Dashboard(op)).await?;
        expect_reply!(reply, AdminReply::Dashboard(reply) => reply, "a reply for the dashboard")
    }
}
