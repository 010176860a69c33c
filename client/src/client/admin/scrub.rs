//! Administration of scrubbing.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::Result;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::scrub::{ScrubChange, ScrubOp, ScrubReply, ScrubStatus};

impl Client {
    /// Returns when each disk was last verified, its progress and its bad replicas.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs the first release; otherwise the same as [`Client::admin`].
    pub async fn scrub_status(&self) -> Result<ScrubStatus> {
        self.scrub(ScrubOp::Status).await
    }

    /// Starts or stops a scrub, or sets the interval. Returns without waiting for the disks.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `NotFound` for an unknown disk; `NotSupported` below feature level 2.
    pub async fn change_scrub(&self, change: ScrubChange) -> Result<ScrubStatus> {
        self.scrub(ScrubOp::Change(change)).await
    }

    async fn scrub(&self, op: ScrubOp) -> Result<ScrubStatus> {
        let reply = self.admin(AdminOp::Scrub(op)).await?;
        expect_reply!(reply, AdminReply::Scrub(ScrubReply::Status(status)) => status, "the status of scrubbing")
    }
}
