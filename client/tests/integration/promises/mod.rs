//! The library's guarantees, tested against an in-memory cluster with fault injection.

mod batches;
mod commits;
mod files;
mod locks;
mod metaservers;
mod partial_map;
mod pipelines;
mod replicas;
mod sessions;
mod shared_files;
mod slow_links;
mod trees;

use crate::fake::{self, Fake};
use quarry_client::{
    Client, OpenOptions, Options, Progress, PublishOptions, Transfer, TreeOptions,
};
use quarry_common::Code;
use quarry_common::ids::{DiskId, ServerId};
use std::sync::Arc;
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;

fn content(len: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..8_192).map(|at| ((at * 7) >> 5) as u8 | 1).collect();
    period.repeat(len.div_ceil(period.len()))[..len].to_vec()
}

fn transfer(options: TreeOptions) -> Arc<Transfer> {
    Arc::new(Transfer::new(options, Arc::new(Progress::default())))
}

async fn publish(client: &Client, path: &[u8], bytes: &[u8]) -> quarry_common::Result<()> {
    client
        .publish(path, bytes, PublishOptions::default())
        .await
        .map(drop)
}

async fn read(client: &Client, path: &[u8]) -> quarry_common::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    client.read_to(path, &mut bytes, None, None).await?;
    Ok(bytes)
}

/// The disk from which a file is read.
async fn first_choice(fake: &Fake, client: &Client, path: &[u8]) -> DiskId {
    fake.state().reads.clear();
    for _ in 0..5 {
        read(client, path).await.unwrap();
    }
    let reads = std::mem::take(&mut fake.state().reads);
    let most = reads.into_iter().max_by_key(|(_, count)| *count);
    most.unwrap().0
}

/// A client with a metadata deadline of 200 ms.
async fn short_deadline_client(fake: &Fake) -> Client {
    let options = Options {
        meta_deadline: Duration::from_millis(200),
        ..Options::default()
    };
    fake.client_with(options).await
}
