//! A file that is converted to erasure coding under faults, and read while fragments are missing.

use super::checks::{REPAIRED_WITHIN, wait_healthy};
use super::files::Files;
use crate::world::eventually;
use anyhow::Context;
use quarry_client::{Place, ReplicaAt};
use quarry_common::Result;
use quarry_common::erasure::Scheme;
use quarry_common::limits::ERASURE_CHUNK_LEN_MIN;
use quarry_common::wire::meta::convert::RedundancyPolicy;

pub const DIR: &str = "/cold";
const FILE: &str = "/cold/file";

pub fn scheme() -> Scheme {
    Scheme::new(2, 2).unwrap()
}

pub async fn prepare(files: &Files) -> Result<()> {
    let (client, bytes) = (&files.client, files.bytes(340_000..393_217));
    client.create_erasure_pool("cold", scheme()).await?;
    files.publish(FILE, bytes.clone()).await?;
    // Only the chunks of large files are converted. Clones make such a file from little data.
    let (source, large) = (
        files.inode(FILE).await?,
        client.create(b"/cold/clones", 0o644, true).await?.inode,
    );
    for at in (0..u64::from(ERASURE_CHUNK_LEN_MIN)).step_by(bytes.len()) {
        client
            .clone_range((source, 0), (large, at), bytes.len() as u64)
            .await?;
    }
    wait_healthy(&files.world).await;
    let policy = RedundancyPolicy::Erasure {
        scheme: scheme(),
        after_seconds: 0,
    };
    client.set_redundancy(DIR.as_bytes(), Some(policy)).await?;
    if files.world.chance(40) {
        wait_converted(files).await;
    }
    Ok(())
}

/// The file's fragments, if it is converted.
async fn fragments(files: &Files) -> Result<Option<Vec<ReplicaAt>>> {
    let mut ranges = Box::pin(files.client.locate(FILE.as_bytes())).await?;
    let Place::Chunk { pool, replicas, .. } = ranges.remove(0).at else {
        panic!("{FILE} has no chunk")
    };
    Ok(files
        .client
        .map()
        .pool(pool)?
        .redundancy
        .scheme()
        .map(|_| replicas))
}

pub async fn run(files: &Files) {
    while files.world.has_faults() {
        files.world.pause(3_000..12_000).await;
        let Ok(Some(all)) = fragments(files).await else {
            continue;
        };
        if all
            .iter()
            .any(|fragment| !matches!(fragment.info, Ok(Some(_))))
        {
            match files.read(FILE).await {
                Ok(()) => files.world.count("data-degraded-reads"),
                Err(error) => files.tolerate(&error),
            }
        }
    }
}

pub async fn wait_converted(files: &Files) {
    eventually(REPAIRED_WITHIN, || async {
        fragments(files).await?.context("the file is not converted")
    })
    .await;
}
