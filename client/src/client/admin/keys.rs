//! Administration of the keys that sign capabilities and receipts.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::Result;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::keys::{KeyStatus, KeysOp};

impl Client {
    /// Returns the numbers and the age of the keys in use.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs the first release; otherwise the same as [`Client::admin`].
    pub async fn key_status(&self) -> Result<KeyStatus> {
        self.keys(KeysOp::Status).await
    }

    /// Starts a rotation of the keys. It has finished when [`KeyStatus::rotating`] is false.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `NotSupported` below feature level 2.
    pub async fn rotate_keys(&self) -> Result<KeyStatus> {
        self.keys(KeysOp::Rotate).await
    }

    async fn keys(&self, op: KeysOp) -> Result<KeyStatus> {
        let reply = self.admin(AdminOp::Keys(op)).await?;
        expect_reply!(reply, AdminReply::Keys(status) => status, "the status of the keys")
    }
}
