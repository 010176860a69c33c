//! At feature level 4, the leader looks up each replica once, and again only if the disk may have missed its deletion.

use crate::harness::{Cluster, POOL, pattern, simulate, until_within};
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, DiskId};
use quarry_dataserver::Dataserver;
use std::sync::atomic::Ordering;
use std::time::Duration;

const WAIT: Duration = Duration::from_secs(120);

/// A chunk whose session may still commit it, so every pass reports it.
const OPEN: u64 = 99;

async fn start(cluster: &mut Cluster, server: u32) {
    let mut config = cluster.config(server);
    config.collect_every_seconds = 1;
    let started = Dataserver::start(config, cluster.identity_of(server)).await;
    cluster.servers.insert(server, started.unwrap());
}

/// Two dataservers with the committed chunks 1 to 20, and [`OPEN`].
async fn begun(is_finalized: bool) -> Cluster {
    let mut cluster = Cluster::bare().await;
    cluster
        .meta
        .state
        .is_finalized
        .store(is_finalized, Ordering::SeqCst);
    for server in [1, 2] {
        start(&mut cluster, server).await;
    }
    cluster.place(&[1, 2]).await;
    let client = cluster.client("anna");
    let committed =
        (1..=20).map(|chunk| (ChunkId(chunk), (3_000, Crc::of(&pattern(chunk, 3_000)))));
    cluster
        .meta
        .state
        .referenced
        .lock()
        .unwrap()
        .extend(committed);
    for chunk in (1..=20).chain([OPEN]).map(ChunkId) {
        let data = pattern(chunk.0, 3_000);
        client
            .write_small(client.target(chunk), data.into())
            .await
            .unwrap();
    }
    cluster
}

/// Waits for two passes of disk 2, and returns the other chunks that it has reported since the last call.
async fn lookups(cluster: &Cluster) -> Vec<u64> {
    let mut found = Vec::new();
    until_within(WAIT, || {
        let mut all = cluster.meta.state.lookups.lock().unwrap();
        let own = all.drain(..).filter(|(disk, _)| *disk == DiskId(2));
        found.extend(own.map(|(_, chunk)| chunk.0));
        found.iter().filter(|chunk| **chunk == OPEN).count() >= 2
    })
    .await;
    found.retain(|chunk| *chunk != OPEN);
    found
}

/// Deletes a chunk without disk 2.
fn forget(cluster: &Cluster, chunk: ChunkId) {
    cluster.disk(1).delete(POOL, chunk, || true).unwrap();
    cluster.meta.state.unwanted.lock().unwrap().insert(chunk);
    cluster.meta.state.referenced.lock().unwrap().remove(&chunk);
}

async fn until_deleted(cluster: &Cluster, chunk: ChunkId) {
    until_within(WAIT, || {
        cluster.disk(2).stat(POOL, chunk).unwrap().is_none()
    })
    .await;
}

#[test]
fn a_disk_that_returns_reports_only_the_chunk_that_was_forgotten_meanwhile() {
    simulate(async || {
        let mut cluster = begun(true).await;
        assert!(lookups(&cluster).await.len() <= 20);
        cluster.stop_server(2).await;
        cluster.exchange(&[1]).await;
        forget(&cluster, ChunkId(7));
        cluster.exchange(&[1, 2]).await;
        start(&mut cluster, 2).await;
        until_deleted(&cluster, ChunkId(7)).await;
        assert!(lookups(&cluster).await.iter().all(|chunk| *chunk == 7));
        assert!(cluster.meta.state.told.lock().unwrap().is_empty());
    });
}

#[test]
fn finalizing_an_upgrade_looks_up_only_the_uncommitted_replicas() {
    simulate(async || {
        let cluster = begun(false).await;
        cluster
            .meta
            .state
            .is_finalized
            .store(true, Ordering::SeqCst);
        assert!(lookups(&cluster).await.is_empty());
        forget(&cluster, ChunkId(OPEN));
        until_deleted(&cluster, ChunkId(OPEN)).await;
    });
}
