//! Compaction of volumes, and clones of a volume that is being written.

use super::{MIB, Model, PAGE, chunks, contents};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use quarry_client::{Client, ClientFile, VolumeAccess};
use quarry_tests::processes::Processes;
use quarry_tests::run::wait_until;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const DATASERVERS: u32 = 3;
const TIMEOUT: Duration = Duration::from_secs(180);

async fn start(dir: &Path) -> Result<(Processes<'static>, Client)> {
    let addresses = Processes::free_addresses(1 + DATASERVERS as usize)?;
    let mut cluster = Processes::init(&dir.join("cluster"), &addresses, None)?;
    cluster.set("QUARRY_DOOM_GRACE_SECONDS", "5");
    cluster.set("QUARRY_SESSION_LEASE_SECONDS", "20");
    cluster.set("QUARRY_COLLECT_EVERY_SECONDS", "3");
    cluster.start_all(DATASERVERS)?;
    let client = Client::connect(ClientFile::load(&cluster.client_file())?).await?;
    Ok((cluster, client))
}

/// Returns the greatest number of chunks on a disk.
fn chunks_on_disk(cluster: &Processes<'_>) -> Result<usize> {
    let disks = cluster.ok(["disk", "list", "--json"])?;
    let disks: Vec<serde_json::Value> = serde_json::from_slice(&disks.stdout)?;
    let counts = disks.iter().filter_map(|disk| disk["chunks"].as_u64());
    Ok(counts.max().context("no disk reports its chunks")? as usize)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwritten_and_trimmed_space_is_given_back() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let (cluster, client) = start(scratch.path()).await?;
    let mut busy = Model::create(&client, "/busy", 24 * MIB).await?;
    busy.write(0, 24 * MIB).await?;
    // This leaves so many extents that merging does not wait for the writes to end.
    for _ in 0..20 {
        busy.write_random_pages(1_000).await?;
        busy.volume.flush().await?;
    }
    let mut trimmed = Model::create(&client, "/trimmed", 12 * MIB).await?;
    trimmed.write(0, 12 * MIB).await?;
    trimmed.volume.flush().await?;
    let (whole, _) = chunks(&client, "/trimmed").await?;
    trimmed.zero(PAGE, 12 * MIB - 2 * PAGE).await?;

    let deadline = Instant::now() + TIMEOUT;
    loop {
        let (mut kept, extents) = chunks(&client, "/busy").await?;
        let (rest, _) = chunks(&client, "/trimmed").await?;
        let has_moved = rest.is_disjoint(&whole);
        kept.extend(rest);
        let stored = chunks_on_disk(&cluster)?;
        if extents <= 256 && has_moved && stored <= kept.len() {
            break;
        }
        ensure!(
            Instant::now() < deadline,
            "{extents} extents, moved: {has_moved}, {stored} chunks for {} in use",
            kept.len()
        );
        busy.check(MIB, MIB).await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    ensure!(contents(&client, "/busy").await? == busy.bytes);
    ensure!(contents(&client, "/trimmed").await? == trimmed.bytes);
    busy.check(0, 24 * MIB).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_of_a_busy_volume_shows_one_point_in_time() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let (_cluster, client) = start(scratch.path()).await?;
    // Holes keep these extents from being merged, and there are too many to clone in one command.
    let (islands, size) = (3_000, 24 * MIB);
    let mut model = Model::create(&client, "/disk", size).await?;
    for number in 1..islands {
        model.write(number * 2 * PAGE, 512).await?;
    }
    model.volume.flush().await?;

    // The writer stores a counter at the start, and then at the end. A clone that read the start earlier than the end
    // would have the greater value at the end.
    let (volume, last) = (model.volume.clone(), size as u64 - 8);
    let flushed = Arc::new(AtomicU64::new(0));
    let counter = flushed.clone();
    let writer = tokio::spawn(async move {
        for count in 1..u64::MAX {
            for offset in [0, last] {
                let bytes = Bytes::copy_from_slice(&count.to_le_bytes());
                volume.write(offset, bytes).await?;
                volume.flush().await?;
            }
            counter.store(count, Ordering::SeqCst);
        }
        anyhow::Ok(())
    });
    let has_begun = || Ok(flushed.load(Ordering::SeqCst) > 0);
    wait_until("the writer has flushed", has_begun)?;
    for number in 0..5 {
        let (path, before) = (format!("/clone-{number}"), flushed.load(Ordering::SeqCst));
        let path = path.as_bytes();
        Box::pin(client.clone_volume(b"/disk", path, 0o600.into())).await?;
        let clone = client.open_volume(path, VolumeAccess::Read).await?;
        let found = clone.read(0, size).await?.concat();
        let start = u64::from_le_bytes(found[..8].try_into()?);
        let end = u64::from_le_bytes(found[size - 8..].try_into()?);
        ensure!(
            end >= before && (end..=end + 1).contains(&start),
            "the clone has {start} and {end}, after {before} was flushed"
        );
        ensure!(found[8..size - 8] == model.bytes[8..size - 8]);
    }
    ensure!(!writer.is_finished(), "the writer failed");
    writer.abort();
    ensure!(client.snapshots(b"/").await?.is_empty());
    Ok(())
}
