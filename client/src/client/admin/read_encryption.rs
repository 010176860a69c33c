//! Administration of the encryption of large reads over TCP.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::Result;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::read_encryption::ReadEncryptionOp;

impl Client {
    /// Returns whether the cluster encrypts large reads over TCP.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs the first release.
    pub async fn read_encryption(&self) -> Result<bool> {
        self.ask_read_encryption(ReadEncryptionOp::Status).await
    }

    /// Switches the encryption of large reads over TCP for the whole cluster, and returns the setting afterwards. The
    /// dataservers follow within about a second.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `NotSupported` below feature level 2.
    pub async fn set_read_encryption(&self, on: bool) -> Result<bool> {
        let request = rand::random();
        self.ask_read_encryption(ReadEncryptionOp::Set { request, on })
            .await
    }

    async fn ask_read_encryption(&self, op: ReadEncryptionOp) -> Result<bool> {
        let reply = self.admin(AdminOp::ReadEncryption(op)).await?;
        expect_reply!(reply, AdminReply::ReadEncryption(on) => on, "the setting of read encryption")
    }
}
