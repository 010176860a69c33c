//! Reports whether large reads over TCP are encrypted.

use super::Section;
use crate::health::Condition;
use quarry_client::Client;

/// The part of `quarry status` about read encryption.
///
/// # Errors
/// The request fails.
pub(crate) async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    let on = client.read_encryption().await?;
    Ok(Section {
        json: vec![("read_encryption", on.into())],
        conditions: Vec::from_iter((!on).then_some(Condition::ReadEncryptionOff)),
        ..Section::default()
    })
}
