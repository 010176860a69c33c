//! The additions of release 0.4.0. The examples of its manual are those of 0.2.0.

use quarry_client::{Client, PublishOptions};
use quarry_common::Result;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::Revision;

async fn publish_in_order(client: &Client) -> Result<()> {
    let client: Client = client.until_restore();
    for path in [b"/data", b"/done"] {
        client
            .publish(path, &b"1"[..], PublishOptions::default())
            .await?;
    }
    Ok(())
}

async fn dataservers(client: &Client) -> Result<usize> {
    Ok(client.polled_status().await?.servers.len())
}

fn is_current(level: FeatureLevel, revision: Revision) -> bool {
    level >= FeatureLevel::V4 && revision >= Revision::V4
}
