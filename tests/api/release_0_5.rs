//! The additions of release 0.5.0.

use quarry_client::{Client, WatchOptions};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::Revision;

async fn follow(client: &Client) -> quarry_common::Result<()> {
    let mut options = WatchOptions::default();
    options.cursor = Some("indexer".into());
    let mut watcher = client.watch_changes(b"/demo", options).await?;
    loop {
        for one in watcher.next_batch().await?.changes {
            println!("{:?} {}", one.change, one.path.escape_ascii());
        }
    }
}

fn is_current(level: FeatureLevel, revision: Revision) -> bool {
    level >= FeatureLevel::V5 && revision >= Revision::V5
}
