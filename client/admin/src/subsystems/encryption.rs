//! Reports which of the servers' directories are encrypted at rest.

use super::Section;
use crate::health::Condition;
use quarry_client::Client;
use quarry_common::encryption::Encryption;
use quarry_common::wire::meta::admin::{AdminOp, AdminReply};
use quarry_common::wire::meta::workers::{
    EncryptionStatus, ServerDirectory, WorkersOp, WorkersReply,
};
use quarry_common::{Code, Error, Result};
use serde_json::json;

/// The servers' latest reports. Releases before 0.3.0 send none.
///
/// # Errors
/// Those of [`Client::admin`].
pub async fn status(client: &Client) -> Result<EncryptionStatus> {
    match client.admin(AdminOp::Workers(WorkersOp::Encryption)).await {
        Ok(AdminReply::Workers(WorkersReply::Encryption(status))) => Ok(status),
        Ok(_) => Err(Error::malformed("unexpected reply about encryption")),
        Err(error) if error.code == Code::NotSupported => Ok(EncryptionStatus::default()),
        Err(error) => Err(error),
    }
}

pub(crate) async fn status_section(client: &Client) -> Result<Section> {
    let EncryptionStatus {
        is_required,
        directories,
        ..
    } = status(client).await?;
    let describe = |one: &ServerDirectory| json!({ "role": one.role.to_string(), "server": one.server, "path": one.path, "encryption": one.encryption.name() });
    let json = json!({ "required": is_required, "directories": Vec::from_iter(directories.iter().map(describe)) });
    let conditions = directories
        .into_iter()
        .filter_map(|one| match one.encryption {
            Encryption::Locked => Some(Condition::Locked(one)),
            Encryption::None if is_required => Some(Condition::Unencrypted(one)),
            _ => None,
        });
    Ok(Section {
        json: vec![("encryption", json)],
        lines: Vec::new(),
        conditions: conditions.collect(),
    })
}
