//! A disk deletes chunks that are pending delete, and asks the metaservers about chunks they may
//! not know.

use crate::harness::{Cluster, POOL, pattern, simulate, until};
use bytes::Bytes;
use quarry_common::ids::{ChunkId, DiskId};
use quarry_common::map::pg_of;
use quarry_dataserver::Dataserver;
use quarry_dataserver::disk::{ChunkState, Disk, DiskOptions};

const OPTIONS: DiskOptions = DiskOptions {
    direct_io: false,
    free_percent: 0,
};

/// Two dataservers that collect garbage every second, with chunks 1 (large), 2 (small) and 3 (large).
async fn begun() -> Cluster {
    let mut cluster = Cluster::bare().await;
    for server in [1, 2] {
        let mut config = cluster.config(server);
        config.collect_every_seconds = 1;
        let started = Dataserver::start(config, cluster.identity_of(server)).await;
        cluster.servers.insert(server, started.unwrap());
    }
    cluster.place(&[1, 2]).await;
    let client = cluster.client("anna");
    for chunk in [1, 3] {
        let data = pattern(chunk, 200_000).into();
        client.write(ChunkId(chunk), &data).await.unwrap();
    }
    let small = client.write_small(client.target(ChunkId(2)), pattern(2, 3_000).into());
    small.await.unwrap();
    cluster
}

fn disk(cluster: &Cluster, id: u32) -> Disk {
    let node = cluster.servers[&id].node();
    node.disks.get(DiskId(id)).unwrap().clone()
}

fn has(disk: &Disk, chunk: u64) -> bool {
    disk.stat(POOL, ChunkId(chunk)).unwrap().is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn due_chunks_are_moved_to_the_trash_and_reported_as_deleted() {
    let cluster = begun().await;
    // Chunk 9 never existed, which counts as deleted.
    let due = [1, 2, 9].map(ChunkId);
    cluster.meta.state.due.lock().unwrap().extend(due);
    let expected = || {
        [1, 2]
            .map(|disk| due.map(|chunk| (DiskId(disk), chunk)))
            .concat()
    };
    until(|| {
        let gone = cluster.meta.state.gone.lock().unwrap();
        expected().iter().all(|word| gone.contains(word))
    })
    .await;
    assert_eq!(cluster.meta.state.gone.lock().unwrap().len(), 6);
    for id in [1, 2] {
        let disk = disk(&cluster, id);
        assert!(!has(&disk, 1) && !has(&disk, 2) && has(&disk, 3));
        assert!(disk.trash_len() >= 200_000);
        let reported = || {
            let reports = cluster.meta.state.reports.lock().unwrap();
            reports[&quarry_common::ids::ServerId(id)][0].trash
        };
        until(|| reported() >= 200_000).await;
    }
}

#[test]
fn an_open_chunk_is_neither_deleted_nor_reported_as_deleted() {
    simulate(async || {
        let cluster = begun().await;
        let client = cluster.client("anna");
        // Put the open chunk in a group that also has a sealed chunk to report.
        let group = |chunk| pg_of(chunk, 8);
        let mut ids = (5..).map(ChunkId);
        let open = ids
            .find(|chunk| group(*chunk) == group(ChunkId(3)))
            .unwrap();
        let mut writing = client.open(client.target(open)).await;
        let data = Bytes::from(pattern(5, 100_000));
        writing.data(&data).await.unwrap();
        writing.point(false).await.unwrap();
        until(|| has(&disk(&cluster, 1), open.0)).await;
        // Wait twice, because the first pass may have begun before the write.
        for _ in 0..2 {
            cluster.meta.state.told.lock().unwrap().clear();
            let told = || cluster.meta.state.told.lock().unwrap().clone();
            until(|| told().contains(&(DiskId(1), ChunkId(3)))).await;
        }
        let due = [open, ChunkId(1)];
        cluster.meta.state.due.lock().unwrap().extend(due);
        until(|| cluster.meta.state.gone.lock().unwrap().len() == 2).await;
        let gone = cluster.meta.state.gone.lock().unwrap().clone();
        assert!(
            gone.iter().all(|(_, chunk)| *chunk == ChunkId(1)),
            "{gone:?}"
        );
        let info = disk(&cluster, 1).stat(POOL, open).unwrap().unwrap();
        assert_eq!(info.state, ChunkState::Open);
        let told = cluster.meta.state.told.lock().unwrap().clone();
        assert!(!told.contains(&(DiskId(1), open)), "it is not asked about");
        // After its writer has gone, the chunk is deleted normally.
        drop(writing);
        until(|| cluster.meta.state.gone.lock().unwrap().len() == 4).await;
        assert!(!has(&disk(&cluster, 1), open.0) && !has(&disk(&cluster, 2), open.0));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_reports_all_its_chunks_and_deletes_the_unreferenced_ones() {
    let cluster = begun().await;
    disk(&cluster, 2)
        .quarantine(POOL, ChunkId(1), "a test")
        .unwrap();
    cluster
        .meta
        .state
        .unwanted
        .lock()
        .unwrap()
        .extend([1, 2].map(ChunkId));
    until(|| {
        let told = cluster.meta.state.told.lock().unwrap();
        let all = [1, 2].map(|disk| [1, 2, 3].map(|chunk| (DiskId(disk), ChunkId(chunk))));
        all.concat().iter().all(|word| told.contains(word))
    })
    .await;
    for id in [1, 2] {
        until(|| !has(&disk(&cluster, id), 1) && !has(&disk(&cluster, id), 2)).await;
        assert!(has(&disk(&cluster, id), 3));
    }
    assert!(cluster.meta.state.gone.lock().unwrap().is_empty());
}

/// A chunk that cannot be deleted, as on a damaged file system, does not block the deletion of others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chunk_that_cannot_be_moved_to_the_trash_does_not_block_other_deletions() {
    let cluster = begun().await;
    let client = cluster.client("anna");
    for chunk in 4..8 {
        let data = pattern(chunk, 200_000).into();
        client.write(ChunkId(chunk), &data).await.unwrap();
    }
    // Replace the chunk files with links to a socket, which cannot be opened.
    let socket = cluster.dir.path().join("s");
    let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    for chunk in [3, 6] {
        let folder = cluster.disk_path(1).join(format!("chunks/{chunk:02x}"));
        let path = folder.join(format!("{:04x}-{chunk:016x}", POOL.0));
        std::fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink(&socket, &path).unwrap();
    }
    let due = (1..6).map(ChunkId);
    cluster.meta.state.due.lock().unwrap().extend(due);
    let unwanted = [6, 7].map(ChunkId);
    cluster.meta.state.unwanted.lock().unwrap().extend(unwanted);
    let of = |id, chunk| has(&disk(&cluster, id), chunk);
    until(|| (1..8).all(|chunk| of(1, chunk) == [3, 6].contains(&chunk) && !of(2, chunk))).await;
    let said = |id| {
        let gone = cluster.meta.state.gone.lock().unwrap();
        let gone = gone.iter().filter(|(disk, _)| *disk == DiskId(id));
        gone.map(|(_, chunk)| chunk.0).collect::<Vec<u64>>()
    };
    until(|| (said(1), said(2)) == (vec![1, 2, 4, 5], vec![1, 2, 3, 4, 5])).await;
}

/// Reads from disk 2 until it returns `ChunkMissing`. It returns `NotYet` until a heartbeat shows it as complete.
async fn read_until_missing(client: &crate::harness::client::Client, chunk: ChunkId) {
    loop {
        let wanted = client.wanted(DiskId(2), chunk, 0, 10);
        match client.read(wanted).await {
            Err(error) if error.code == quarry_common::Code::NotYet => {}
            read => {
                crate::harness::assert_code(read, quarry_common::Code::ChunkMissing);
                return;
            }
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
}

#[test]
fn a_chunk_pending_delete_is_neither_fetched_again_nor_counted_as_lost() {
    simulate(async || {
        let mut cluster = begun().await;
        let state = std::sync::Arc::clone(&cluster.meta.state);
        for chunk in [1, 3] {
            let data = pattern(chunk, 200_000);
            let committed = (200_000, quarry_common::checksum::Crc::of(&data));
            state
                .referenced
                .lock()
                .unwrap()
                .insert(ChunkId(chunk), committed);
        }
        // Set up a chunk that disk 2 has deleted and disk 1 still has.
        state.unwanted.lock().unwrap().insert(ChunkId(2));
        until(|| !has(&disk(&cluster, 1), 2) && !has(&disk(&cluster, 2), 2)).await;
        state.unwanted.lock().unwrap().clear();
        cluster.stop_server(1).await;
        let again = Disk::open(&cluster.disk_path(1), crate::harness::CLUSTER, OPTIONS).unwrap();
        let data = Bytes::from(pattern(2, 3_000));
        let crc = quarry_common::checksum::Crc::of(&data);
        let mut copy = again.create_copy(POOL, ChunkId(2), 3_000).unwrap();
        copy.append(vec![data], &[crc]).await.unwrap();
        copy.seal(3_000, crc).await.unwrap();
        again.stop().unwrap();
        drop(again);
        // Restart with the default scan interval, so that disk 1 does not report the chunk.
        cluster.start_server(1).await;
        assert!(has(&disk(&cluster, 1), 2));
        let client = cluster.client("anna");
        // A failed read on disk 2 does not make repair fetch the chunk.
        let wanted = client.wanted(DiskId(2), ChunkId(2), 0, 10);
        crate::harness::assert_code(client.read(wanted).await, quarry_common::Code::ChunkMissing);
        // Neither does a new backfill of the group.
        cluster.exchange(&[1]).await;
        assert!(has(&disk(&cluster, 2), 1));
        let epoch = cluster.exchange(&[1, 2]).await;
        until(|| cluster.meta.is_clean()).await;
        assert!(cluster.epoch_of(ChunkId(2)) >= epoch);
        assert!(!has(&disk(&cluster, 2), 2) && has(&disk(&cluster, 2), 3));
        // The same read does repair a missing chunk that is referenced.
        let gone = disk(&cluster, 2).delete(POOL, ChunkId(3), || true);
        assert!(gone.unwrap());
        read_until_missing(&client, ChunkId(3)).await;
        until(|| has(&disk(&cluster, 2), 3)).await;
        assert!(!has(&disk(&cluster, 2), 2));
        // A chunk that is missing on all disks counts as lost only while it is referenced.
        let node = std::sync::Arc::clone(cluster.servers[&2].node());
        for id in [1, 2] {
            let deleted = disk(&cluster, id).delete(POOL, ChunkId(1), || true);
            assert!(deleted.unwrap());
        }
        read_until_missing(&client, ChunkId(1)).await;
        until(|| node.reports()[0].lost == 1).await;
        state.referenced.lock().unwrap().remove(&ChunkId(1));
        until(|| node.reports()[0].lost == 0).await;
    });
}
