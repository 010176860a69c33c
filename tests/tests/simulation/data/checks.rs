//! The checks of durability, redundancy and garbage collection that need a cluster without random faults.

use super::files::Files;
use crate::world::{World, eventually};
use anyhow::{Result, ensure};
use quarry_client::{FsckEvent, FsckOptions};
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::SnapshotChange;
use quarry_simulator::Crash;
use std::ops::Range;
use std::time::Duration;

/// Longer than the longest backoff of repair and of garbage collection.
pub const REPAIRED_WITHIN: Duration = Duration::from_secs(700);

pub async fn wait_healthy(world: &World) {
    eventually(REPAIRED_WITHIN, || world.cluster.check_health()).await;
}

/// Cuts the power of all dataservers as soon as a write is acknowledged. Their syncs take longer than its commit.
pub async fn cut_power_after_write(
    files: &Files,
    path: &str,
    len: Range<u64>,
    writes: u32,
) -> Result<()> {
    let (world, ms) = (&files.world, Duration::from_millis);
    files.publish(path, files.bytes(0..1)).await?;
    let (mut file, servers) = (files.open(path).await?, world.cluster.dataservers());
    servers
        .iter()
        .for_each(|server| server.host.set_sync_time(ms(60)..=ms(100)));
    for _ in 0..writes {
        files
            .write(
                path,
                &mut file,
                files.latest(path).len() as u64,
                files.bytes(len.clone()),
            )
            .await?;
    }
    for server in &servers {
        server.host.crash(Crash::PowerCut);
        server.host.set_sync_time(ms(1)..=ms(3));
    }
    servers
        .into_iter()
        .for_each(|server| world.cluster.boot(server));
    world.count("data-power-cuts-after-a-write");
    wait_redundant(world, None).await;
    wait_healthy(world).await;
    Ok(())
}

/// Waits until all counts are right, and all replicas and fragments verify, except on one server.
pub async fn wait_redundant(world: &World, except: Option<ServerId>) {
    let (deadline, mut pause) = (
        quarry_simulator::now() + REPAIRED_WITHIN,
        Duration::from_secs(2),
    );
    while let Err(error) = Box::pin(fsck(world, except)).await {
        assert!(
            quarry_simulator::now() < deadline,
            "redundancy has not returned: {error}"
        );
        tracing::info!("fsck: {error}");
        tokio::time::sleep(pause).await;
        // Each attempt reads all data.
        pause = (2 * pause).min(Duration::from_secs(100));
    }
}

async fn fsck(world: &World, except: Option<ServerId>) -> Result<()> {
    let (admin, mut options, mut bad) = (world.cluster.admin(), FsckOptions::default(), Vec::new());
    options.deep = true;
    let handle = |event: FsckEvent<'_>| match event {
        FsckEvent::Replica(replica) => bad.push(replica.clone()),
        FsckEvent::Count(count) => panic!("a count is wrong: {count:?}"),
        _ => {}
    };
    let (report, map) = (
        admin.fsck(&options, handle).await?,
        admin.refresh_map().await?,
    );
    bad.retain(|replica| {
        replica
            .disk
            .is_none_or(|disk| Some(map.topology.disks[&disk].server) != except)
    });
    ensure!(bad.is_empty(), "{bad:?}");
    ensure!(
        report.unchecked.is_empty() && report.unsettled_chunks == 0,
        "{report:?}"
    );
    Ok(())
}

/// Deletes the snapshots and files of these directories, and waits until no disk has a chunk.
pub async fn collect_everything(world: &World, dirs: &[String]) -> Result<()> {
    let admin = world.cluster.admin();
    for dir in dirs {
        for snapshot in admin.snapshots(dir.as_bytes()).await? {
            admin
                .change_snapshot(&snapshot, SnapshotChange::Delete)
                .await?;
        }
        let mut entries = admin.open_dir(dir.as_bytes(), false).await?;
        while let Some(entry) = entries.next().await? {
            admin
                .unlink(&[dir.as_bytes(), b"/", &entry.name].concat())
                .await?;
        }
    }
    eventually(REPAIRED_WITHIN, || async {
        let disks = admin
            .status()
            .await?
            .servers
            .into_iter()
            .flat_map(|server| server.disks);
        let left: Vec<_> = disks.map(|disk| (disk.disk, disk.report.chunks)).collect();
        ensure!(
            left.iter().all(|(_, chunks)| *chunks == 0),
            "garbage remains: {left:?}"
        );
        Ok(())
    })
    .await;
    Ok(())
}
