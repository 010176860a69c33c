//! Lists the encryption at rest. Violations of `require-encryption` are conditions of the cluster.

use super::report::{Check, Finding};
use crate::subsystems::encryption;
use quarry_client::Client;
use quarry_common::encryption::Encryption;

pub async fn check(client: &Client) -> Option<Finding> {
    let status = encryption::status(client)
        .await
        .ok()
        .filter(|status| !status.directories.is_empty())?;
    let plain = status
        .directories
        .iter()
        .filter(|one| one.encryption == Encryption::None);
    let plain: Vec<String> = plain.map(ToString::to_string).collect();
    let text = match plain.len() {
        0 => format!(
            "all {} directories that the servers report are encrypted at rest",
            status.directories.len()
        ),
        count if count == status.directories.len() => {
            "no directory is encrypted at rest".to_owned()
        }
        _ => format!("not encrypted at rest: {}", plain.join(", ")),
    };
    Some(Finding::ok(Check::Encryption, text))
}
