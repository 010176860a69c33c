//! Garbage collection with killed clients and changing snapshots.

use super::{MINUTE, SECOND, chunks_of, collecting, put, random_bytes, script, wait_for_chunks};
use crate::cluster::Server;
use crate::world::{World, eventually};
use anyhow::{Result, ensure};
use quarry_client::{Client, FsckOptions, Options};
use quarry_common::ids::ChunkId;
use quarry_common::wire::meta::{FileKind, SnapshotChange};
use quarry_simulator::{Crash, now};
use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::time::{Duration, SystemTime};
use tokio::task::JoinSet;
use tokio::time::sleep;

const FILES: usize = 10;

/// Uploads files at once: one with a chunk file of its own, and others that are stored in segments.
async fn upload(client: &Client, dir: &str) -> Result<()> {
    client.mkdir_all(dir.as_bytes(), 0o755).await?;
    let mut uploads = JoinSet::new();
    for number in 0..FILES {
        let len = if number == 0 { 300_000 } else { rand::random_range(300..20_000) };
        let (client, path) = (client.clone(), format!("{dir}/f{number}"));
        uploads.spawn(async move { put(&client, &path, &random_bytes(len)).await });
    }
    uploads.join_all().await.into_iter().collect()
}

/// Starts two clients that upload or remove a tree, and kills them within `limit`. Returns how many were still busy.
async fn kill_clients(world: &World, round: u32, limit: Duration) -> usize {
    let mut clients = Vec::new();
    for number in 0..2 {
        clients.push(
            world
                .cluster
                .add_client(&format!("client-{round}-{number}"), Options::default())
                .await,
        );
    }
    let mut kills = JoinSet::new();
    for (machine, client) in clients {
        let tree = format!("/dir-{}/tree", world.number(0..3));
        let work = machine.spawn(async move {
            match round % 4 {
                3 => Ok(client.remove_tree(tree.as_bytes()).await.map(drop)?),
                _ => upload(&client, &tree).await,
            }
        });
        kills.spawn(async move {
            sleep(limit.mul_f64(rand::random())).await;
            machine.host.crash(Crash::Kill);
            usize::from(!work.is_finished())
        });
    }
    kills.join_all().await.into_iter().sum()
}

/// The chunks of all files.
async fn referenced(client: &Client) -> Result<BTreeSet<ChunkId>> {
    let (mut dirs, mut found) = (vec!["/".to_owned()], BTreeSet::new());
    while let Some(dir) = dirs.pop() {
        let mut entries = client.open_dir(dir.as_bytes(), false).await?;
        while let Some(entry) = entries.next().await? {
            let path = format!("{dir}{}", String::from_utf8_lossy(&entry.name));
            match entry.kind {
                FileKind::Directory => dirs.push(path + "/"),
                _ => found.extend(chunks_of(client, &path).await?),
            }
        }
    }
    Ok(found)
}

/// Waits until no deletion is pending, and each disk has `kept` chunks beside its trash.
async fn settle(world: &World, kept: usize) {
    eventually(3 * MINUTE, || async {
        let status = world.cluster.admin().status().await?;
        ensure!(
            [
                status.orphans,
                status.unreferenced_chunks,
                status.doomed_chunks
            ] == [0; 3]
        );
        let mut disks = status.servers.iter().flat_map(|server| &server.disks);
        ensure!(
            disks.any(|disk| disk.report.trash > 0),
            "the trash is empty"
        );
        Ok(())
    })
    .await;
    wait_for_chunks(world, kept).await;
}

/// A restore may follow an outage of the metaservers, so the trash expires only once they are back.
async fn old_trash_outlasts_an_outage(world: &World, server: Server) -> Result<()> {
    server.host.crash(Crash::Kill);
    let (old, metaserver) = (
        server.dir().join("trash/old.0000000000000001.1"),
        world.cluster.metaservers()[0],
    );
    std::fs::write(&old, "garbage")?;
    File::open(&old)?.set_modified(SystemTime::now() - (86_400 - 25) * SECOND)?;
    world.cluster.boot(server);
    sleep(2 * SECOND).await;
    metaserver.host.crash(Crash::Kill);
    sleep(MINUTE).await;
    ensure!(old.exists(), "the trash expired during the outage");
    world.cluster.boot(metaserver);
    eventually(MINUTE, || async {
        ensure!(!old.exists(), "the trash of a day ago stays");
        Ok(())
    })
    .await;
    Ok(())
}

#[test]
fn in_the_end_every_disk_has_exactly_what_files_refer_to() {
    script(collecting(3), async |world| {
        let admin = world.cluster.admin();
        admin.set_undelete(b"/", Some(0)).await?;
        let begun = now();
        for dir in ["/kept", "/dir-0/tree", "/dir-1/tree", "/dir-2/tree"] {
            upload(admin, dir).await?;
        }
        let upload_time = (now() - begun) / 4;
        let (mut round, mut killed, mut snapshots) = (0, 0, VecDeque::new());
        while round < 12 || killed <= 8 {
            if round % 3 == 0 {
                let (dir, name) = (
                    format!("/dir-{}", world.number(0..3)),
                    format!("round-{round}"),
                );
                snapshots.push_back(admin.take_snapshot(dir.as_bytes(), name.as_bytes()).await?);
            }
            if snapshots.len() > 2
                && let Some(oldest) = snapshots.pop_front()
            {
                admin
                    .change_snapshot(&oldest, SnapshotChange::Delete)
                    .await?;
            }
            killed += kill_clients(world, round, 2 * upload_time).await;
            round += 1;
            sleep(SECOND).await;
        }
        for snapshot in &snapshots {
            admin
                .change_snapshot(snapshot, SnapshotChange::Delete)
                .await?;
        }
        upload(admin, "/kept").await?;

        let kept = referenced(admin).await?;
        ensure!(kept.len() >= FILES);
        settle(world, kept.len()).await;
        // A killed dataserver finds deleted records in its segments again, and must collect them once more.
        old_trash_outlasts_an_outage(world, world.cluster.dataservers()[0]).await?;
        settle(world, kept.len()).await;
        // With the right number of chunks, a disk that lacks none has no others.
        let mut options = FsckOptions::default();
        options.deep = true;
        let report = admin.fsck(&options, |_| ()).await?;
        ensure!(report.is_clean(), "{report:?}");
        assert_eq!(report.chunks, kept.len() as u64);
        Ok(())
    });
}
