//! Creates erasure pools.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::erasure::Scheme;
use quarry_common::error::Result;
use quarry_common::ids::PoolId;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::pools::NewPool;

impl Client {
    /// Creates an erasure pool, or finds the one that has this name and scheme. A pool cannot be removed.
    /// [`Client::status`] lists the pools.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `NotSupported` below feature level 2; `Invalid` for a bad name;
    /// `Exists` if another pool has the name or the scheme; `TooBig` for too many pools; `Configuration` if the cluster
    /// has fewer hosts than the scheme has fragments.
    pub async fn create_erasure_pool(&self, name: &str, scheme: Scheme) -> Result<PoolId> {
        let name = name.to_owned();
        let reply = self
            .admin(AdminOp::CreatePool(NewPool { name, scheme }))
            .await?;
        expect_reply!(reply, AdminReply::Pool(id) => id, "a new pool")
    }
}
