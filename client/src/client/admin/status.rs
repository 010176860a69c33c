//! Fetches the cluster's status. All figures of space come through here, and wait for the disks that a new leader does
//! not know yet.

use crate::client::Client;
use crate::meta::{expect_reply, unexpected};
use quarry_common::error::{Code, Result};
use quarry_common::limits::{DOWN_AFTER, HEARTBEAT_EVERY};
use quarry_common::retry::Backoff;
use quarry_common::wire::capacity::ClusterSpace;
use quarry_common::wire::health::awaits_reports;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::dashboard::{DashboardOp, DashboardReply};
use quarry_common::wire::meta::{AdminOp, Status};
use std::time::{Duration, Instant};

/// By default, a leader of this age has heard from each disk or has marked it down.
const KNOWN_WITHIN: Duration = DOWN_AFTER.saturating_add(HEARTBEAT_EVERY);

/// The pauses between requests. The status of a large cluster is expensive.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), HEARTBEAT_EVERY);

/// Repeats a request while a new leader awaits reports. For such a reply, `age` gives the leader's age in milliseconds.
async fn settled<T, F: Future<Output = Result<T>>>(
    request: impl Fn() -> F,
    age: fn(&T) -> Option<u64>,
) -> Result<T> {
    let mut reply = request().await?;
    let left = KNOWN_WITHIN.saturating_sub(Duration::from_millis(age(&reply).unwrap_or(0)));
    let deadline = Instant::now() + left;
    let mut backoff = BACKOFF;
    while age(&reply).is_some() && Instant::now() < deadline {
        backoff.wait(deadline).await;
        reply = request().await?;
    }
    Ok(reply)
}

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
        let age = |status: &Status| awaits_reports(status).then_some(status.leads_for_ms);
        settled(|| self.current_status(is_polled), age).await
    }

    /// Returns the figures behind [`Client::space`]. A leader before release 0.4.0 sends its whole status for them.
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    #[doc(hidden)]
    pub async fn cluster_space(&self) -> Result<ClusterSpace> {
        let age = |space: &ClusterSpace| space.awaits_reports.then_some(space.leads_for_ms);
        Box::pin(settled(|| self.current_space(), age)).await
    }

    async fn current_space(&self) -> Result<ClusterSpace> {
        match self.admin(AdminOp::Space).await {
            Err(error) if error.code == Code::NotSupported => {
                let status = self.current_status(false).await?;
                let map = self.map_for(&status).await?;
                Ok(ClusterSpace::of(&status, &map.topology))
            }
            reply => expect_reply!(reply?, AdminReply::Space(space) => space, "the free space"),
        }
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
