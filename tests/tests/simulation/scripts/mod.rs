//! Tests with a fixed sequence of faults. In real time, they would mostly wait for elections, leases and grace periods.

mod clocks;
mod failover;
mod flipped_bits;
pub mod full;
mod gc;
mod history;
mod leaders;
mod leases;
mod linearizability;

mod merging;
mod networks;
mod reachability;
mod scale_out;
mod scrub;
mod single_faults;
mod stalls;

use crate::cluster::Shape;
use crate::world::{World, eventually, scripted};
use anyhow::{Result, ensure};
use quarry_client::{Client, File, OpenOptions, Place, PublishOptions};
use quarry_common::ids::ChunkId;
use std::collections::BTreeSet;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// A cluster with the product's default session lease, whose disks stay in through an outage.
fn shape(metaservers: u32, dataservers: u32) -> Shape {
    Shape {
        metaservers,
        dataservers,
        session_lease_seconds: 60,
        out_after_seconds: 600,
        ..Shape::default()
    }
}

/// A cluster with one metaserver that deletes garbage within seconds.
fn collecting(dataservers: u32) -> Shape {
    Shape {
        session_lease_seconds: 10,
        doom_grace_seconds: 2,
        collect_every_seconds: 3,
        ..shape(1, dataservers)
    }
}

fn script(shape: Shape, body: impl AsyncFnOnce(&World) -> Result<()> + Send + 'static) {
    scripted(shape, async move |world| {
        Box::pin(body(&world)).await.unwrap()
    });
}

fn random_bytes(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    rand::fill(&mut bytes[..]);
    bytes
}

/// Opens a file for reading and writing, and creates it if necessary.
async fn open(client: &Client, path: &str) -> Result<File> {
    let options = OpenOptions {
        read: true,
        write: true,
        create: true,
        ..OpenOptions::default()
    };
    Ok(Box::pin(client.open(path.as_bytes(), options)).await?)
}

async fn put(client: &Client, path: &str, bytes: &[u8]) -> Result<()> {
    Box::pin(client.publish(path.as_bytes(), bytes, PublishOptions::default())).await?;
    Ok(())
}

async fn check_contents(client: &Client, path: &str, expected: &[u8]) -> Result<()> {
    let mut found = Vec::new();
    Box::pin(client.read_to(path.as_bytes(), &mut found, None, None)).await?;
    ensure!(found == expected, "{path} has other contents");
    Ok(())
}

async fn chunks_of(client: &Client, path: &str) -> Result<BTreeSet<ChunkId>> {
    let extents = client.locate(path.as_bytes()).await?.into_iter();
    let chunks = extents.filter_map(|extent| match extent.at {
        Place::Chunk { chunk, .. } => Some(chunk),
        Place::Inline | Place::Hole => None,
    });
    Ok(chunks.collect())
}

/// Waits until every disk reports this many chunks.
async fn wait_for_chunks(world: &World, count: usize) {
    eventually(3 * MINUTE, || async {
        let status = world.cluster.admin().status().await?;
        let disks = status.servers.iter().flat_map(|server| &server.disks);
        let counts: Vec<_> = disks.map(|disk| disk.report.chunks as usize).collect();
        ensure!(
            counts == vec![count; world.cluster.dataservers().len()],
            "the disks have {counts:?} chunks, expected {count}"
        );
        Ok(())
    })
    .await;
}
