//! Splits the placement groups of a pool.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::Result;
use quarry_common::ids::PoolId;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;

impl Client {
    /// Doubles the placement groups of a pool that has `from` of them. Does nothing if it has more already, so a retry
    /// never splits twice. A split cannot be undone.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `NotSupported` below feature level 2; `NotFound` if the pool does not
    /// exist; `Invalid` if it has fewer than `from` groups; `TooBig` if the cluster map would become too large.
    pub async fn split_groups(&self, pool: PoolId, from: u32) -> Result<()> {
        let reply = self.admin(AdminOp::Split { pool, from }).await?;
        expect_reply!(reply, AdminReply::Done => (), "the result of a split")
    }
}
