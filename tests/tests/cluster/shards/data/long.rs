//! The data plane with a silent shard, with fragmented files and with full disks.

use super::{POOL, Site, eventually};
use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile, Place};
use quarry_common::ids::{FileOffset, ShardId};
use quarry_common::wire::meta::{NewExtent, Op, Read, ReadReply, Source};
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use std::fs;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_shard_keeps_its_chunks_and_only_delays_the_end_of_a_rebuild() -> Result<()> {
    let mut site = Box::pin(Site::start(3, &["1", "3"])).await?;
    for shard in 0..3 {
        site.put(shard, 0..20).await?;
    }
    site.cluster.kill_all(&["metaserver-3", "dataserver-4"])?;
    site.remove(1, 0..10).await?;
    // All chunks are copied and shard 1's garbage is deleted, although shard 2 cannot list its chunks.
    eventually("three disks have the referenced chunks", async || {
        site.three_disks_have(50)
    })
    .await?;
    let groups = site.client.all_pgs(POOL).await?;
    ensure!(
        groups.iter().any(|group| !group.clean),
        "a backfill completed without shard 2"
    );

    site.cluster.start("metaserver-3")?;
    eventually("all groups are clean", async || site.is_clean().await).await?;
    Box::pin(site.check(0, 0..20)).await?;
    Box::pin(site.check(1, 10..20)).await?;
    Box::pin(site.check(2, 0..20)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_merges_its_fragmented_files_into_chunks_of_its_own() -> Result<()> {
    let site = Box::pin(Site::start(1, &["1"])).await?;
    let client = &site.client;
    let inode = client.create(b"/1/log", 0o644, true).await?.inode;
    let mut written = Vec::new();
    for number in 0..600 {
        let record = format!("{number:0199}\n").into_bytes();
        let extent = NewExtent {
            offset: FileOffset(written.len() as u64),
            len: record.len() as u64,
            source: Source::Inline(record.clone()),
        };
        written.extend(record);
        let op = Op::CommitExtents {
            inode,
            extents: vec![extent],
            receipts: Vec::new(),
            size: None,
            mtime: None,
        };
        client.mutate(op).await?;
    }
    eventually("the file is merged", async || {
        let ranges = client.locate(b"/1/log").await?;
        let first = ranges.first().map(|range| &range.at);
        Ok(matches!(first, Some(Place::Chunk { chunk, .. }) if chunk.shard() == ShardId(1)))
    })
    .await?;
    let mut found = Vec::new();
    Box::pin(client.read_to(b"/1/log", &mut found, None, None)).await?;
    ensure!(found == written, "the merged file has other bytes");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disks_end_the_undelete_period_in_another_shard() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let small = LoopDisk::new(scratch.path(), "small", 200 << 20)?;
    let place = LoopDisk::new(scratch.path(), "place", 4 << 30)?;
    let addresses = Processes::free_addresses(2)?;
    let mut cluster = Processes::init(&place.path().join("cluster"), &addresses, None)?;
    let config = cluster.folder("dataserver-1").join("dataserver.toml");
    let path = small.path().join("quarry");
    let text = fs::read_to_string(&config)?.replace("disk-1", path.to_str().context("utf-8")?);
    fs::write(&config, text)?;
    cluster.start_all(1)?;
    cluster.ok(["shard", "add", "--on", "1"])?;
    cluster.ok(["mkdir", "--shard", "1", "/far"])?;
    let local = scratch.path().join("local");
    fs::write(&local, vec![7; 20 << 20])?;
    let local = local.to_str().context("utf-8")?;
    cluster.ok(["put", local, "/far/deleted"])?;
    cluster.ok(["rm", "/far/deleted"])?;

    let client = Client::connect(ClientFile::load(&cluster.client_file())?).await?;
    let dir = client.stat(b"/far").await?.inode;
    let kept = async || match client.read(Read::Removed { dir, after: None }).await? {
        ReadReply::Removed(names) => Ok(names.len()),
        other => Err(anyhow::anyhow!("unexpected reply: {other:?}")),
    };
    ensure!(kept().await? == 1, "the file is not kept for undelete");
    for number in 0..12 {
        let name = format!("/near-{number}");
        let output = cluster.quarry(["put", local, name.as_str()]).output()?;
        if !output.status.success() {
            break;
        }
    }
    eventually(
        "the deleted file is purged",
        async || Ok(kept().await? == 0),
    )
    .await
}
