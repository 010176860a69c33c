//! A client that fetches the rows of a large map on demand.

use super::{FILE_LEN, Site};
use anyhow::{Result, ensure};
use quarry_client::{Client, Options, Reader};
use std::sync::Arc;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_row_comes_from_the_shard_of_the_file_while_shard_0_is_down() -> Result<()> {
    let mut site = Box::pin(Site::start(3, &["3"])).await?;
    site.put(1, 7..8).await?;
    site.cluster
        .ok(["pg", "split", "--force", "--to", "2048"])?;
    let client = Client::connect_on_demand(site.client.file().clone(), Options::default()).await?;
    let inode = client.stat(b"/1/7").await?.inode;
    let map = client.map();
    ensure!(map.rows.is_empty() && map.topology.disks.is_empty());

    site.cluster.kill_all(&["metaserver-1", "metaserver-2"])?;
    let reader = Arc::new(Reader::new(client, inode, "/1/7".to_owned())?);
    ensure!(reader.read_at(0, FILE_LEN).await? == vec![7; FILE_LEN]);
    Ok(())
}
