//! Requests of the web dashboard.

use crate::client::Client;
use crate::meta::{expect_reply, unexpected};
use quarry_common::error::{Code, Result};
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::dashboard::{DashboardOp, DashboardReply};
use quarry_common::wire::meta::{AdminOp, Status};

impl Client {
    /// Sends a low-level request of the dashboard to the leader.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs the first release; otherwise the same as [`Client::admin`].
    pub async fn dashboard(&self, op: DashboardOp) -> Result<DashboardReply> {
        let reply = self.admin(AdminOp::Dashboard(op)).await?;
        expect_reply!(reply, AdminReply::Dashboard(reply) => reply, "a reply for the dashboard")
    }

    /// Like [`Client::status`], for a program that polls: the leader does not count [`Status::orphans`].
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    pub async fn polled_status(&self) -> Result<Status> {
        match self.dashboard(DashboardOp::Status).await {
            Ok(DashboardReply::Status(status)) => Ok(*status),
            Ok(_) => Err(unexpected("the status")),
            Err(error) if error.code == Code::NotSupported => self.status().await,
            Err(error) => Err(error),
        }
    }
}
