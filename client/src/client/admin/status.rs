//! Fetches the cluster's status. All figures of space come through here, and wait for the disks that a new leader does
//! not know yet.

use crate::client::Client;
use crate::meta::{expect_reply, unexpected};
use quarry_common::error::{Code, Result};
use quarry_common::limits::{DOWN_AFTER, HEARTBEAT_EVERY};
use quarry_common::retry::Backoff;
use quarry_common::wire::health::awaits_reports;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::dashboard::{DashboardOp, DashboardReply};
use quarry_common::wire::meta::{AdminOp, Status};
use std::time::{Duration, Instant};

/// By default, a leader of this age has heard from each disk or has marked it down.
const KNOWN_WITHIN: Duration = DOWN_AFTER.saturating_add(HEARTBEAT_EVERY);

/// The pauses between requests. The status of a large cluster is expensive.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), HEARTBEAT_EVERY);

impl Client {
    /// Returns a summary of the cluster's health. After a change of leader, it waits up to 6 s until each disk has
    /// reported or is down.
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    pub async fn status(&self) -> Result<Status> {
        Box::pin(self.settled_status(false)).await
    }

    /// Like [`Client::status`], for a program that polls: the leader does not count [`Status::orphans`].
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    pub async fn polled_status(&self) -> Result<Status> {
        Box::pin(self.settled_status(true)).await
    }

    async fn settled_status(&self, is_polled: bool) -> Result<Status> {
        let mut status = self.current_status(is_polled).await?;
        let left = KNOWN_WITHIN.saturating_sub(Duration::from_millis(status.leads_for_ms));
        let (deadline, mut backoff) = (Instant::now() + left, BACKOFF);
        while awaits_reports(&status) && Instant::now() < deadline {
            backoff.wait(deadline).await;
            status = self.current_status(is_polled).await?;
        }
        Ok(status)
    }

    async fn current_status(&self, is_polled: bool) -> Result<Status> {
        if is_polled {
            match self.dashboard(DashboardOp::Status).await {
                Ok(DashboardReply::Status(status)) => return Ok(*status),
                Ok(_) => return Err(unexpected("the status")),
                Err(error) if error.code == Code::NotSupported => {}
                Err(error) => return Err(error),
            }
        }
        let reply = self.admin(AdminOp::Status).await?;
        expect_reply!(reply, AdminReply::Status(status) => *status, "the status")
    }
}
