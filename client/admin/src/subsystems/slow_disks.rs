//! Reports the disks that are much slower than the others.

use super::Section;
use crate::health::Condition;
use quarry_client::Client;

/// The part of `quarry status` about slow disks.
///
/// # Errors
/// The request fails.
pub(crate) async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    let disks = client.slow_disks().await?.into_iter();
    Ok(Section {
        conditions: disks.map(Condition::SlowDisk).collect(),
        ..Section::default()
    })
}
