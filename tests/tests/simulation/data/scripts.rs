//! Sequences of faults whose timing random seeds rarely reach.

use super::checks::{cut_power_after_write, wait_healthy, wait_redundant};
use super::files::{CHUNK_FILE, Files, SEGMENT};
use super::{rot, stalls};
use crate::cluster::{Server, Shape};
use crate::world::{World, lock, scripted};
use quarry_simulator::Crash;
use std::time::Duration;

fn shape(dataservers: u32) -> Shape {
    Shape {
        metaservers: 1,
        dataservers,
        out_after_seconds: 600,
        ..Shape::default()
    }
}

fn restart(world: &World, server: Server, crash: Crash) {
    server.host.crash(crash);
    world.cluster.boot(server);
}

fn rot_last_record(server: Server) {
    let (path, record) = rot::records(server).pop().unwrap();
    rot::flip(&path, record.end - 1).unwrap();
}

/// Polls often enough to see the state during a slow sync.
async fn until(world: &World, is_met: &dyn Fn() -> bool) {
    for _ in 0..12_000 {
        if is_met() {
            return;
        }
        world.pause(5..6).await;
    }
    panic!("the script has missed its moment");
}

#[test]
fn acknowledged_writes_survive_an_immediate_power_cut() {
    scripted(shape(3), async |world| {
        let files = Files::new(&world);
        for (path, len, writes) in [
            ("/small", SEGMENT, 1),
            ("/sealed", CHUNK_FILE, 1),
            ("/open", CHUNK_FILE, 3),
        ] {
            cut_power_after_write(&files, path, len, writes)
                .await
                .unwrap();
        }
        files.read_all().await;
    });
}

#[test]
fn replicas_that_are_torn_after_a_flush_are_repaired_without_a_scrub() {
    scripted(shape(3), async |world| {
        let (files, servers) = (Files::new(&world), world.cluster.dataservers());
        let set_sync_time = |ms| {
            let time = Duration::from_millis(ms);
            for server in &servers {
                server.host.set_sync_time(time..=time);
            }
        };
        for round in 0..8 {
            let path = format!("/{round}");
            files.publish(&path, files.bytes(0..1)).await.unwrap();
            let mut file = files.open(&path).await.unwrap();
            let mut append = async || {
                let (at, bytes) = (files.latest(&path).len() as u64, files.bytes(CHUNK_FILE));
                files.write(&path, &mut file, at, bytes).await.unwrap();
            };
            append().await;
            append().await;
            set_sync_time(200);
            let cut = async {
                world.pause(100..101).await;
                set_sync_time(1);
                for server in &servers {
                    restart(&world, *server, Crash::PowerCut);
                }
            };
            tokio::join!(append(), cut);
            wait_healthy(&world).await;
        }
        wait_redundant(&world, None).await;
        files.read_all().await;
    });
}

#[test]
fn a_stalled_upload_outlasts_collection_and_reaches_new_members() {
    scripted(shape(4), async |world| {
        let files = Files::new(&world);
        let stall = async {
            world.pause(70_000..70_001).await;
            world.cluster.dataservers()[0].host.crash(Crash::Kill);
            world.pause(10_000..10_001).await;
            Ok(())
        };
        stalls::upload(&files, "/home", None, Box::pin(stall))
            .await
            .unwrap();
        files.read_all().await;
        assert!(lock(&world.counts).contains_key("data-receipts-of-an-old-epoch"));
    });
}

#[test]
fn a_rotten_last_record_that_recovery_drops_is_restored_by_a_scrub() {
    scripted(shape(3), async |world| {
        let (files, server) = (Files::new(&world), world.cluster.dataservers()[0]);
        files.publish("/file", files.bytes(SEGMENT)).await.unwrap();
        rot_last_record(server);
        restart(&world, server, Crash::Kill);
        world.pause(10_000..10_001).await;
        rot::start_scrub(&world, server).await.unwrap();
        wait_redundant(&world, None).await;
    });
}

#[test]
fn a_quarantine_marker_stays_until_the_replacement_is_durable() {
    // A hedged read asks two replicas. With a third, it could miss the damaged one.
    let two_replicas = Shape {
        replicas_max: 2,
        ..shape(2)
    };
    scripted(two_replicas, async |world| {
        let (files, server) = (Files::new(&world), world.cluster.dataservers()[0]);
        files
            .publish("/file", files.bytes(60_000..60_001))
            .await
            .unwrap();
        // Recovery flushes the record's index entry.
        restart(&world, server, Crash::Kill);
        world.pause(10_000..10_001).await;
        wait_healthy(&world).await;
        rot_last_record(server);
        let (old, sync) = (rot::records(server), Duration::from_millis(50));
        server.host.set_sync_time(sync..=sync);
        // Unlike a scrub, a reader leaves no record of the damage but the marker.
        let others = &world.cluster.dataservers()[1..];
        others
            .iter()
            .for_each(|other| other.host.pause(Duration::from_millis(900)));
        let is_replaced = || {
            rot::records(server)
                .iter()
                .any(|record| !old.contains(record))
        };
        let kill = async {
            until(&world, &is_replaced).await;
            restart(&world, server, Crash::Kill);
            until(&world, &|| {
                rot::list(&server.dir().join("aside")).is_empty()
            })
            .await;
            tokio::time::sleep(sync + sync / 4).await;
            restart(&world, server, Crash::PowerCut);
        };
        tokio::join!(files.read_all(), kill);
        wait_redundant(&world, None).await;
    });
}

#[test]
fn a_short_replica_does_not_count_as_the_repair_of_another() {
    scripted(shape(3), async |world| {
        let (files, servers) = (Files::new(&world), world.cluster.dataservers());
        files.publish("/file", files.bytes(0..1)).await.unwrap();
        let (mut file, len) = (files.open("/file").await.unwrap(), 1 << 17);
        for number in 0..3 {
            files
                .write("/file", &mut file, number * len, files.bytes(len..len + 1))
                .await
                .unwrap();
        }
        // Two replicas of the open chunk fall back to its first flush, while the only whole one is away.
        servers
            .iter()
            .for_each(|server| server.host.crash(Crash::Kill));
        for server in &servers[..2] {
            let longest = rot::chunk_files(*server)
                .into_iter()
                .max_by_key(|path| path.metadata().unwrap().len());
            rot::flip(&longest.unwrap(), rot::DATA_AT + len).unwrap();
            world.cluster.boot(*server);
        }
        world.pause(10_000..10_001).await;
        rot::start_scrub(&world, servers[0]).await.unwrap();
        world.pause(60_000..60_001).await;
        world.cluster.boot(servers[2]);
        wait_redundant(&world, Some(servers[1].id)).await;
    });
}
