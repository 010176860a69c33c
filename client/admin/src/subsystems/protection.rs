//! Requests about the encryption of checkpoints, and about the chunks that are retained for them.

use quarry_client::Client;
use quarry_common::wire::meta::admin::{AdminOp, AdminReply};
use quarry_common::wire::meta::protection::{Protection, ProtectionOp};
use quarry_common::{Code, Error, Result};

/// Where `quarry cluster deploy` has checkpoints written by default: on the metaserver's own machine.
pub const LOCAL_DIR: &str = "/var/lib/quarry/metaserver/checkpoints";

/// Sends a request.
///
/// # Errors
/// `NotSupported` below feature level 3; otherwise those of [`Client::admin`].
pub async fn request(client: &Client, op: ProtectionOp) -> Result<Protection> {
    match Box::pin(client.admin(AdminOp::Protection(op))).await? {
        AdminReply::Protection(protection) => Ok(protection),
        _ => Err(Error::malformed("unexpected reply about checkpoints")),
    }
}

/// The current protection, or `None` below feature level 3.
///
/// # Errors
/// Those of [`Client::admin`].
pub async fn status(client: &Client) -> Result<Option<Protection>> {
    match request(client, ProtectionOp::Status).await {
        Err(error) if error.code == Code::NotSupported => Ok(None),
        reply => reply.map(Some),
    }
}
