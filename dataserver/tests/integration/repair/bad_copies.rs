//! Tests that damaged, missing, truncated and lost copies are detected and replaced.

use super::*;
use crate::harness::{until, until_within};
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::wire::data::{DataReply, DataRequest};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_source_is_skipped_and_repaired() {
    let mut cluster = Cluster::bare().await;
    for server in 1..=3 {
        cluster.start_server(server).await;
    }
    cluster.place(&[1, 2]).await;
    let client = cluster.client("anna");
    let mut written = Written::new();
    fill(&client, 100, &mut written).await;
    refer(&cluster, &written);
    let large: Vec<u64> = written
        .iter()
        .filter(|(_, data)| data.len() > 65_536)
        .map(|(chunk, _)| *chunk)
        .collect();
    for (at, chunk) in large.iter().enumerate() {
        damage(&cluster, 1 + at as u32 % 2, *chunk);
    }
    cluster.exchange(&[1, 2, 3]).await;
    clean(&cluster).await;
    check(&cluster, 3, &written);
    // Backfill has found only the damaged replicas that it tried to copy. Reads find the others.
    let bad = |server: u32| {
        let disk = cluster.disk(server);
        let is_bad = |chunk: &&u64| !has_whole(disk, **chunk, &written[*chunk]);
        large.iter().filter(is_bad).count()
    };
    for server in [1, 2] {
        for chunk in &large {
            let disk = DiskId(server);
            verify(&client, disk, ChunkId(*chunk)).await.unwrap();
        }
        until(|| bad(server) == 0).await;
    }
    for server in 1..=3 {
        check(&cluster, server, &written);
        assert_eq!(cluster.disk(server).bad_copies(), []);
    }
}

async fn verify(client: &Client, disk: DiskId, chunk: ChunkId) -> quarry_common::Result<DataReply> {
    let capability = client.wanted(disk, chunk, 0, 1).capability;
    let pool = POOL;
    let request = DataRequest::Verify {
        disk,
        pool,
        chunk,
        capability,
    };
    client.ask(disk, &request).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_or_unreadable_copy_is_repaired_after_a_read() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client("anna");
    let mut written = Written::new();
    fill(&client, 100, &mut written).await;
    refer(&cluster, &written);
    let large = 105;
    let small = 101;
    assert_eq!(written[&large].len(), 2_500_001);
    // Deleted replicas.
    for chunk in [large, small] {
        assert!(
            cluster
                .disk(1)
                .delete(POOL, ChunkId(chunk), || true)
                .unwrap()
        );
        let wanted = client.wanted(DiskId(1), ChunkId(chunk), 0, 10);
        assert_code(client.read(wanted).await, Code::ChunkMissing);
        until(|| has(cluster.disk(1), chunk, &written[&chunk])).await;
    }
    // A large and a small replica, quarantined as by a scrub. Their intact blocks remain readable.
    for chunk in [large, small] {
        cluster
            .disk(2)
            .quarantine(POOL, ChunkId(chunk), "test")
            .unwrap();
        let wanted = client.wanted(DiskId(2), ChunkId(chunk), 0, 10);
        let left = client.read(wanted).await.unwrap();
        assert_eq!(left[..], written[&chunk][..10]);
        until(|| has_whole(cluster.disk(2), chunk, &written[&chunk])).await;
    }
    // A truncated replica.
    let path = chunk_file(&cluster, 3, large);
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.set_len(100_000).unwrap();
    let wanted = client.wanted(DiskId(3), ChunkId(large), 2_000_000, 10);
    assert_code(client.read(wanted).await, Code::ChecksumMismatch);
    until(|| has_whole(cluster.disk(3), large, &written[&large])).await;
    for server in 1..=3 {
        check(&cluster, server, &written);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_truncated_by_recovery_is_repaired_after_a_read() {
    let mut cluster = Cluster::start(2).await;
    let client = cluster.client("anna");
    let large = write_flushed(&cluster, &client, 7, 2_500_001).await;
    let small = write_flushed(&cluster, &client, 8, 400_000).await;
    cluster.stop_server(1).await;
    std::fs::remove_dir_all(cluster.disk_path(1).join("index")).unwrap();
    for chunk in [7, 8] {
        // Corrupt the footer, but leave its last bytes intact.
        let path = chunk_file(&cluster, 1, chunk);
        let mut bytes = std::fs::read(&path).unwrap();
        let at = bytes.len() - 4096 + 20;
        bytes[at] ^= 4;
        std::fs::write(&path, bytes).unwrap();
    }
    cluster.start_server(1).await;
    cluster.wait_for(cluster.map().epoch).await;
    let disk = cluster.disk(1);
    for chunk in [7, 8] {
        let info = disk.stat(POOL, ChunkId(chunk)).unwrap().unwrap();
        assert_eq!((info.state, info.len), (ChunkState::Sealed, 200_001));
    }
    let client = cluster.client("berta");
    let wanted = client.wanted(DiskId(1), ChunkId(7), 0, 2_500_001);
    assert_code(client.read(wanted).await, Code::ChunkMissing);
    let wanted = client.wanted(DiskId(1), ChunkId(8), 399_000, 1_000);
    assert_code(client.read_small(wanted).await, Code::ChunkMissing);
    until(|| has_whole(disk, 7, &large) && has_whole(disk, 8, &small)).await;
    // A read beyond the committed length changes nothing.
    let wanted = client.wanted(DiskId(1), ChunkId(8), 400_000, 1_000);
    assert_code(client.read_small(wanted).await, Code::ChunkMissing);
    let wanted = client.wanted(DiskId(1), ChunkId(8), 0, 400_000);
    assert!(client.read(wanted).await.unwrap() == small);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chunk_missing_at_startup_is_fetched_again_if_it_is_referenced() {
    let mut cluster = Cluster::start(2).await;
    let client = cluster.client("anna");
    let mut written = Written::new();
    fill(&client, 100, &mut written).await;
    written.retain(|_, data| data.len() > 65_536);
    refer(&cluster, &written);
    let nobodys = Bytes::from(pattern(7, 100_000));
    client.write(ChunkId(7), &nobodys).await.unwrap();
    cluster.stop_server(1).await;
    for chunk in written.keys().chain([&7]) {
        std::fs::remove_file(chunk_file(&cluster, 1, *chunk)).unwrap();
    }
    cluster.start_server(1).await;
    let disk = cluster.disk(1);
    assert_eq!(disk.report().files_missing, written.len() as u64 + 1);
    until(|| {
        written
            .iter()
            .all(|(chunk, data)| has_whole(disk, *chunk, data))
    })
    .await;
    assert!(!has(disk, 7, &nobodys));
}

#[test]
fn a_group_becomes_clean_despite_chunks_that_no_disk_can_supply() {
    simulate(async || {
        let mut cluster = Cluster::bare().await;
        for server in 1..=3 {
            cluster.start_server(server).await;
        }
        cluster.place(&[1, 2]).await;
        let client = cluster.client("anna");
        let mut written = Written::new();
        fill(&client, 100, &mut written).await;
        let (garbage, lost) = (105, 111);
        for server in [1, 2] {
            for chunk in [garbage, lost] {
                damage(&cluster, server, chunk);
                cluster
                    .disk(server)
                    .quarantine(POOL, ChunkId(chunk), "test")
                    .unwrap();
            }
        }
        // Another unreferenced chunk, which disk 2 lists as good although it is corrupt.
        let rotten = 117;
        damage(&cluster, 2, rotten);
        damage(&cluster, 1, rotten);
        cluster
            .disk(1)
            .quarantine(POOL, ChunkId(rotten), "test")
            .unwrap();
        written.remove(&garbage);
        written.remove(&rotten);
        refer(&cluster, &written);
        written.remove(&lost);
        cluster.exchange(&[1, 2, 3]).await;
        clean(&cluster).await;
        check(&cluster, 3, &written);
        let count = || cluster.servers[&3].node().reports()[0].lost;
        until(|| count() == 1).await;
        let reported = || {
            let reports = cluster.meta.state.reports.lock().unwrap();
            reports[&ServerId(3)][0].lost
        };
        until(|| reported() == 1).await;
        let is_aside = |server| {
            let found = cluster.disk(server).stat(POOL, ChunkId(rotten)).unwrap();
            found.unwrap().state == ChunkState::SetAside
        };
        until(|| is_aside(2)).await;
        let count = |server| cluster.servers[&server].node().reports()[0].lost;
        until(|| [1, 2, 3].map(count) == [1, 1, 1]).await;
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        assert_eq!([1, 2, 3].map(count), [1, 1, 1]);
    });
}

#[test]
fn a_former_member_supplies_chunks_that_no_member_has() {
    simulate(async || {
        let mut cluster = Cluster::bare().await;
        for server in 1..=3 {
            cluster.start_server(server).await;
        }
        cluster.place(&[1, 2]).await;
        let client = cluster.client("anna");
        let mut written = Written::new();
        fill(&client, 100, &mut written).await;
        refer(&cluster, &written);
        // The map no longer lists the former members, not even as holders.
        cluster.place(&[3]).await;
        for (chunk, data) in &written {
            let wanted = client.wanted(DiskId(3), ChunkId(*chunk), 0, data.len() as u32);
            assert_code(client.read(wanted).await, Code::ChunkMissing);
        }
        let disk = cluster.disk(3);
        until(|| written.iter().all(|(chunk, data)| has(disk, *chunk, data))).await;
    });
}

#[test]
fn an_irreplaceable_copy_leaves_quarantine_once_it_reads_correctly() {
    simulate(async || {
        let mut cluster = Cluster::bare().await;
        for server in 1..=2 {
            cluster.start_server(server).await;
        }
        cluster.place(&[1, 2]).await;
        let client = cluster.client("anna");
        let data = Bytes::from(pattern(7, 300_000));
        client.write(ChunkId(7), &data).await.unwrap();
        refer(&cluster, &Written::from([(7, data.clone())]));
        for server in [1, 2] {
            damage(&cluster, server, 7);
            let disk = cluster.disk(server);
            disk.quarantine(POOL, ChunkId(7), "test").unwrap();
        }
        let lost = |server| cluster.servers[&server].node().reports()[0].lost;
        // Nothing triggers a repair here: each disk finds its bad copy in a periodic check, every 10 s.
        let limit = std::time::Duration::from_secs(60);
        until_within(limit, || [1, 2].map(lost) == [1, 1]).await;
        // Undo the damage on disk 1. Disk 2 then copies the chunk from there.
        damage(&cluster, 1, 7);
        let is_whole = |server| has_whole(cluster.disk(server), 7, &data);
        until_within(limit, || is_whole(1) && is_whole(2)).await;
        until(|| [1, 2].map(lost) == [0, 0]).await;
    });
}

#[test]
fn repair_keeps_a_flush_that_is_acknowledged_but_not_yet_committed() {
    simulate(async || {
        let cluster = Cluster::start(2).await;
        let data = write_flushed(&cluster, &cluster.client("anna"), 7, 400_000).await;
        refer(&cluster, &Written::from([(7, data.slice(..100_000))]));
        for server in [1, 2] {
            let path = chunk_file(&cluster, server, 7);
            let mut bytes = std::fs::read(&path).unwrap();
            let at = bytes.len() - 20_000;
            bytes[at] ^= 4;
            std::fs::write(&path, bytes).unwrap();
            assert!(!cluster.disk(server).verify(POOL, ChunkId(7)).unwrap());
        }
        let is_repaired = |server| cluster.disk(server).bad_copies().is_empty();
        let limit = std::time::Duration::from_secs(60);
        until_within(limit, || is_repaired(1) && is_repaired(2)).await;
        for server in [1, 2] {
            assert!(has_whole(cluster.disk(server), 7, &data.slice(..200_001)));
        }
    });
}
