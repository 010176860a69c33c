//! Garbage collection follows the changes in all shards.

use super::{Site, eventually};
use anyhow::Result;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

const METRICS: &str = "127.0.0.1:9412";

/// The numbers of polls and of requests about garbage that the metaserver has answered.
fn requests() -> Result<[u64; 2]> {
    let (mut stream, mut text) = (TcpStream::connect(METRICS)?, String::new());
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut text)?;
    let mut counts = [0; 2];
    for (count, label) in counts.iter_mut().zip(["op=\"poll\"", "op=\"gc\""]) {
        for line in text.lines().filter(|line| line.contains(label)) {
            if line.starts_with("quarry_metaserver_request_duration_seconds_count") {
                *count += line.rsplit(' ').next().unwrap_or_default().parse::<u64>()?;
            }
        }
    }
    Ok(counts)
}

/// Waits until the dataservers poll for a whole interval of collection without a request about garbage.
async fn until_idle() -> Result<()> {
    let mut since = requests()?;
    eventually("no disk asks about garbage", async || {
        let now = requests()?;
        if now[1] != since[1] {
            since = now;
        }
        Ok(now[0] >= since[0] + 24)
    })
    .await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn idle_disks_send_nothing_and_one_that_was_away_frees_its_space() -> Result<()> {
        let mut site = Box::pin(Site::start(1, &["1", "1"])).await?;
        site.cluster.stop("dataserver-4")?;
        site.cluster.stop("metaserver-1")?;
        let path = site.cluster.folder("metaserver-1").join("metaserver.toml");
        let config = fs::read_to_string(&path)?;
        fs::write(&path, format!("metrics_listen = '{METRICS}'\n{config}"))?;
        site.cluster.start("metaserver-1")?;
        for shard in 0..3 {
            site.put(shard, 0..20).await?;
        }
        eventually("all is stored", async || site.three_disks_have(60)).await?;
        until_idle().await?;

        site.cluster.kill("dataserver-3")?;
        for shard in 0..3 {
            site.remove(shard, 0..10).await?;
        }
        eventually("the chunks are forgotten", async || {
            let status: serde_json::Value = serde_json::from_slice(
                &site.cluster.quarry(["status", "--json"]).output()?.stdout,
            )?;
            let waiting = ["orphans", "unreferenced_chunks", "doomed_chunks"];
            Ok(waiting.iter().all(|key| status[key] == 0))
        })
        .await?;
        site.cluster.start("dataserver-3")?;
        eventually("the space is back", async || {
            Ok(site.three_disks_have(30)? && site.is_clean().await?)
        })
        .await?;
        until_idle().await?;
        for shard in 0..3 {
            site.check(shard, 10..20).await?;
        }
        Ok(())
    }
}
