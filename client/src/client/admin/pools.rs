//! Creates, changes and removes pools.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::erasure::Scheme;
use quarry_common::error::{Code, Result};
use quarry_common::ids::PoolId;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::pools::{Classes, NewPool, PoolsOp};

impl Client {
    /// Creates an erasure pool, or finds the one that has this name and scheme.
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

    /// Sends a request about pools.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `NotSupported` below feature level 3; `Configuration` or
    /// `ClusterFull` if the data could not be placed; `Busy` for the removal of a pool that is in use.
    #[doc(hidden)]
    pub async fn pools(&self, op: PoolsOp) -> Result<Classes> {
        let reply = self.admin(AdminOp::Pools(op)).await?;
        expect_reply!(reply, AdminReply::Pools(classes) => classes, "the device classes")
    }

    /// Returns the device classes of disks and pools. A leader of an older release has none.
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    #[doc(hidden)]
    pub async fn device_classes(&self) -> Result<Classes> {
        match self.pools(PoolsOp::Classes).await {
            Err(error) if error.code == Code::NotSupported => Ok(Classes::default()),
            classes => classes,
        }
    }
}
