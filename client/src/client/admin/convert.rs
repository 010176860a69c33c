//! Redundancy policies, and the conversion between replicas and erasure coding.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::meta::expect_reply;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::convert::{
    ConvertOp, ConvertReply, ConvertStatus, DirectoryPolicy, RedundancyPolicy, Skipped,
};

impl Client {
    /// Returns the redundancy policy of the directory at `path`, or of its nearest ancestor that has one.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`; `NotSupported` if the leader runs the first release.
    pub async fn redundancy(&self, path: &[u8]) -> Result<Option<DirectoryPolicy>> {
        let dir = self.directory(path).await?;
        let reply = self.convert(ConvertOp::Policy(dir)).await;
        let reply = reply.map_err(|error| error.context(shown(path)))?;
        expect_reply!(reply, ConvertReply::Policy(policy) => policy, "a redundancy policy")
    }

    /// Sets the redundancy policy of the directory at `path` and of the descendants that do not override it. `None`
    /// inherits the parent directory's policy. No policy converts data back: see [`Client::convert_to_replicas`].
    ///
    /// # Errors
    /// `NotPermitted` unless the user owns the directory or is an admin; `Invalid` if no pool has the scheme;
    /// `TooBig` if too many directories have a policy; `NotSupported` below feature level 2; otherwise the same as
    /// [`Client::redundancy`].
    pub async fn set_redundancy(
        &self,
        path: &[u8],
        policy: Option<RedundancyPolicy>,
    ) -> Result<()> {
        let dir = self.directory(path).await?;
        let set = self.convert(ConvertOp::SetPolicy { dir, policy }).await;
        set.map(drop).map_err(|error| error.context(shown(path)))
    }

    /// Starts converting the files below `path` back to replicas. The directory gets the policy
    /// [`RedundancyPolicy::Replicas`], and its descendants lose theirs. It is listed in
    /// [`ConvertStatus::converting_back`] until the work is done.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; otherwise the same as [`Client::set_redundancy`].
    pub async fn convert_to_replicas(&self, path: &[u8]) -> Result<()> {
        let dir = self.directory(path).await?;
        let started = self.convert(ConvertOp::ToReplicas(dir)).await;
        started
            .map(drop)
            .map_err(|error| error.context(shown(path)))
    }

    /// Sets the percentage of the time in which conversion runs on a disk under heavy load. 0 pauses it.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `Invalid` above 100; `NotSupported` below feature level 2.
    pub async fn set_convert_pace(&self, percent: u8) -> Result<()> {
        self.convert(ConvertOp::SetPace(percent)).await.map(drop)
    }

    /// Returns the progress of conversion, and the space that it has saved.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs the first release; `Busy` if a shard has no leader.
    pub async fn convert_status(&self) -> Result<ConvertStatus> {
        let reply = self.convert(ConvertOp::Status).await?;
        expect_reply!(reply, ConvertReply::Status(status) => status, "the status of conversion")
    }

    /// Returns the data that conversion leaves replicated, or `None` if a leader has not counted it or is too old to.
    ///
    /// # Errors
    /// Same as any request.
    #[doc(hidden)]
    pub async fn convert_skipped(&self) -> Result<Option<Skipped>> {
        let reply = match self.convert(ConvertOp::Skipped).await {
            Err(error) if error.code == Code::NotSupported => return Ok(None),
            reply => reply?,
        };
        expect_reply!(reply, ConvertReply::Skipped(skipped) => skipped, "the data that conversion skips")
    }

    /// Returns the absolute path of a policy's directory, or `None` if it was removed or the caller may not see it.
    ///
    /// # Errors
    /// Same as [`Client::read`].
    pub async fn policy_path(&self, policy: &DirectoryPolicy) -> Result<Option<Vec<u8>>> {
        let mut paths = self.paths(InodeId::ROOT, &[policy.dir]).await?;
        let path = paths.pop().and_then(Result::ok);
        Ok(path.map(|path| [b"/", path.as_slice()].concat()))
    }

    async fn convert(&self, op: ConvertOp) -> Result<ConvertReply> {
        let reply = self.admin(AdminOp::Convert(op)).await?;
        expect_reply!(reply, AdminReply::Convert(reply) => reply, "a reply about conversion")
    }
}
