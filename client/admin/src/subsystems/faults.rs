//! Reports the partial failures that the leader has found.

use super::Section;
use crate::health::Condition;
use quarry_client::Client;

pub(crate) async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    Ok(Section {
        conditions: client
            .faults()
            .await?
            .into_iter()
            .map(Condition::Fault)
            .collect(),
        ..Section::default()
    })
}
